# All traffic is denied, except for what is named here and in egress.yaml. Ray runs any code that it gets: a client that reaches its ports and
# has the token owns the cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: closed
  namespace: agentraft
spec:
  podSelector: {}
  policyTypes: ["Ingress", "Egress"]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: names # of services, from the cluster's DNS
  namespace: agentraft
spec:
  podSelector:
    matchExpressions:
      - key: app
        operator: In
        values: ["agentraft-ray", "agentraft-submitter"]
  policyTypes: ["Egress"]
  egress:
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchLabels:
              k8s-app: kube-dns
      ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray
  namespace: agentraft
spec:
  podSelector:
    matchLabels:
      app: agentraft-ray
  policyTypes: ["Ingress", "Egress"]
  ingress:
    - from: # Ray's processes among themselves, on any port
        - podSelector:
            matchLabels:
              app: agentraft-ray
    - from: # the submitters of jobs, and the operator
        - podSelector:
            matchLabels:
              app: agentraft-submitter
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kuberay-operator
      ports:
        - port: 8265
        - port: 8000
    - from: # people and programs that use the HTTP API
        - podSelector:
            matchLabels:
              agentraft-access: api
        - namespaceSelector:
            matchLabels:
              agentraft-access: api
      ports:
        - port: 8000
    - from: # Prometheus
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 8080
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: agentraft-ray
    - to:
        - podSelector:
            matchLabels:
              app: agentraft-log
      ports:
        - port: 6379
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ray-state # the head, and the job of KubeRay that cleans up after it
  namespace: agentraft
spec:
  podSelector:
    matchExpressions:
      - key: ray.io/node-type
        operator: In
        values: ["head", "redis-cleanup"]
  policyTypes: ["Egress"]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app: agentraft-gcs
      ports:
        - port: 6379
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: submitter
  namespace: agentraft
spec:
  podSelector:
    matchLabels:
      app: agentraft-submitter
  policyTypes: ["Egress"]
  egress:
    - to:
        - podSelector:
            matchLabels:
              ray.io/node-type: head
      ports:
        - port: 8265
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: log-store
  namespace: agentraft
spec:
  podSelector:
    matchLabels:
      app: agentraft-log
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: agentraft-ray
      ports:
        - port: 6379
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gcs-store
  namespace: agentraft
spec:
  podSelector:
    matchLabels:
      app: agentraft-gcs
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: ray.io/node-type
                operator: In
                values: ["head", "redis-cleanup"]
      ports:
        - port: 6379
