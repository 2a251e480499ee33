{{- $scope := .Values.watchNamespace -}}
{{- $role := ternary "ClusterRole" "Role" (empty $scope) -}}
{{- $name := printf "agentraft-operator-%s" .Release.Namespace -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: agentraft-operator
  namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $role }}
metadata:
  name: {{ $name }}
  {{- with $scope }}
  namespace: {{ quote . }}
  {{- end }}
rules:
  - apiGroups: [agentraft.io]
    resources: [agentraftclusters, agentraftbatches]
    verbs: [list, patch]
  - apiGroups: [agentraft.io]
    resources: [agentraftclusters/status, agentraftbatches/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [configmaps, services]
    verbs: [get, list, create, patch]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, create, patch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, create, patch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, create, patch]
  - apiGroups: [ray.io]
    resources: [rayclusters]
    verbs: [get, list, create, patch]
  - apiGroups: [ray.io]
    resources: [rayservices]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [get, list, create, patch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, create, patch, delete]
  # Secrets are never read, changed or deleted.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # Pods are created only in dry runs, to report why admission would reject them.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, create]
  # The Job of a batch reports its progress in its log.
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $role }}Binding
metadata:
  name: {{ $name }}
  {{- with $scope }}
  namespace: {{ quote . }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $role }}
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: agentraft-operator
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: agentraft-leader-election
  namespace: {{ .Release.Namespace | quote }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [agentraft-operator]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: agentraft-leader-election
  namespace: {{ .Release.Namespace | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: agentraft-leader-election
subjects:
  - kind: ServiceAccount
    name: agentraft-operator
    namespace: {{ .Release.Namespace | quote }}
