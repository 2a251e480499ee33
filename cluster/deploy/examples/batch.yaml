apiVersion: agentraft.io/v1alpha1
kind: AgentRaftBatch
metadata:
  name: tickets
  namespace: agentraft
spec:
  cluster: agentraft
  pipeline: triage:pipeline
  input: s3://my-bucket/tickets/
  output: s3://my-bucket/answers.parquet
  idColumn: ticket_id
  goal: Answer the ticket
  budget:
    usd: 20
