# Prometheus alerts for conditions that need an operator's attention.
groups:
  - name: agentraft
    rules:
      - alert: AgentRaftRunsStuck
        expr: sum by (deployment) (ray_agentraft_runs_stuck) > 0
        for: 10m
        annotations:
          summary: Runs of {{ $labels.deployment }} are waiting for a pipeline that no process can load.
          action: Resubmit them from a program that defines the pipeline, or make the pipeline importable.
      - alert: AgentRaftBreakerOpen
        expr: sum by (deployment) (ray_agentraft_breaker_scopes_open) > 0
        for: 15m
        annotations:
          summary: A breaker of {{ $labels.deployment }} has been open for 15 minutes.
          action: Check "Rejections by class" on the dashboard, then `cluster.stats()`.
      - alert: AgentRaftVerifierFails
        expr: >-
          sum by (deployment, pipeline) (rate(ray_agentraft_verdicts_total{verdict="fault"}[10m]))
          / sum by (deployment, pipeline) (rate(ray_agentraft_verdicts_total[10m])) > 0.2
        for: 10m
        annotations:
          summary: More than 20% of the verifier calls of {{ $labels.pipeline }} fail, so runs are waiting.
          action: Check the provider's status, keys and rate limits.
      - alert: AgentRaftLogSlow
        expr: >-
          sum by (deployment) (rate(ray_agentraft_store_server_seconds_total[5m]))
          / sum by (deployment) (rate(ray_agentraft_store_batches_total[5m])) > 0.1
        for: 10m
        annotations:
          summary: The store of {{ $labels.deployment }} takes more than 100 ms per batch.
          action: Check the disk of the store's server.
      - alert: AgentRaftLogUnavailable
        expr: sum by (deployment) (ray_agentraft_appends_waiting) > 0 and sum by (deployment) (rate(ray_agentraft_store_batches_total[5m])) == 0
        for: 5m
        annotations:
          summary: Runs of {{ $labels.deployment }} are waiting for the store, which accepts no writes.
          action: Check the store's server. Runs continue automatically when it is available.
      - alert: AgentRaftThreadsHang
        expr: sum by (deployment) (ray_agentraft_worker_overdue_threads) > 8
        for: 15m
        annotations:
          summary: Threads of {{ $labels.deployment }} are still running steps that have timed out.
          action: Set timeouts on the calls in those steps, or run them with isolate="process".
      - alert: AgentRaftActorsDie
        expr: sum by (deployment, role) (increase(ray_agentraft_actor_restarts_total[15m])) > 5
        annotations:
          summary: Actors of {{ $labels.deployment }} ({{ $labels.role }}) are restarting repeatedly.
          action: Check their logs. The most common cause is insufficient memory.
