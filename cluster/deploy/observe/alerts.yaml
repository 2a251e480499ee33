# Rules for Prometheus: what an operator should look at, and nothing that passes by itself.
groups:
  - name: agentraft
    rules:
      - alert: AgentRaftRunsStuck
        expr: sum by (deployment) (ray_agentraft_runs_stuck) > 0
        for: 10m
        annotations:
          summary: Runs of {{ $labels.deployment }} wait for a pipeline that no process knows.
          action: Submit them again from a program that has the pipeline, or put it into an importable module.
      - alert: AgentRaftBreakerOpen
        expr: sum by (deployment) (ray_agentraft_breaker_scopes_open) > 0
        for: 15m
        annotations:
          summary: A breaker of {{ $labels.deployment }} has been open for a quarter of an hour.
          action: See which step is rejected and why (rejections by class on the dashboard), then `cluster.stats()`.
      - alert: AgentRaftVerifierFails
        expr: >-
          sum by (deployment, pipeline) (rate(ray_agentraft_verdicts_total{verdict="fault"}[10m]))
          / sum by (deployment, pipeline) (rate(ray_agentraft_verdicts_total[10m])) > 0.2
        for: 10m
        annotations:
          summary: One verdict in five of {{ $labels.pipeline }} is a fault of its verifier; runs park.
          action: Look at the provider's status, keys and rate limits.
      - alert: AgentRaftLogSlow
        expr: >-
          sum by (deployment) (rate(ray_agentraft_store_server_seconds_total[5m]))
          / sum by (deployment) (rate(ray_agentraft_store_batches_total[5m])) > 0.1
        for: 10m
        annotations:
          summary: The log of {{ $labels.deployment }} takes more than 100 ms per batch.
          action: Look at the disk of its server.
      - alert: AgentRaftLogAway
        expr: sum by (deployment) (ray_agentraft_appends_waiting) > 0 and sum by (deployment) (rate(ray_agentraft_store_batches_total[5m])) == 0
        for: 5m
        annotations:
          summary: Runs of {{ $labels.deployment }} wait for their log, and nothing is written.
          action: Look at the log's server; runs continue by themselves when it is back.
      - alert: AgentRaftThreadsHang
        expr: sum by (deployment) (ray_agentraft_worker_overdue_threads) > 8
        for: 15m
        annotations:
          summary: Threads of {{ $labels.deployment }} hang in steps that were given up.
          action: Give what those steps wait for a time-out, or run them with isolate="process".
      - alert: AgentRaftActorsDie
        expr: sum by (deployment, role) (increase(ray_agentraft_actor_restarts_total[15m])) > 5
        annotations:
          summary: Actors of {{ $labels.deployment }} ({{ $labels.role }}) keep dying.
          action: Look at their logs for the reason; out of memory is the usual one.
