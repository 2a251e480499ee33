# The server of the logs: what is in here is the truth about every run. Apart from Ray's own (gcs-store.yaml), because it must fsync every
# write and must never evict, and because losing Ray's must not lose a run.
apiVersion: v1
kind: ConfigMap
metadata:
  name: agentraft-log
  namespace: agentraft
data:
  valkey.conf: |
    dir /data
    port 6379
    protected-mode no
    aclfile /etc/valkey-acl/users.acl
    appendonly yes
    appendfsync always
    no-appendfsync-on-rewrite no
    aof-load-truncated yes
    save ""
    maxmemory-policy noeviction
    maxmemory 3gb
---
apiVersion: v1
kind: Service
metadata:
  name: agentraft-log
  namespace: agentraft
spec:
  clusterIP: None
  selector:
    app: agentraft-log
  ports:
    - name: valkey
      port: 6379
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: agentraft-log
  namespace: agentraft
spec:
  serviceName: agentraft-log
  replicas: 1 # one server keeps the promise "fsync"; see docs/concepts/guarantees.md before you add replicas
  selector:
    matchLabels:
      app: agentraft-log
  template:
    metadata:
      labels:
        app: agentraft-log
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        fsGroup: 999
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: valkey
          image: valkey/valkey:9.1.2-bookworm # 9.1.2 cuts an unfinished transaction off its log; see docs/concepts/guarantees.md
          args: ["valkey-server", "/etc/valkey/valkey.conf"]
          ports:
            - name: valkey
              containerPort: 6379
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          readinessProbe:
            exec:
              command: ["sh", "-c", "valkey-cli ping | grep -q PONG"]
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe: # a script that never ends makes it say BUSY; after a minute it is started again, and nothing is lost
            exec:
              command: ["sh", "-c", "valkey-cli ping | grep -qE 'PONG|LOADING'"]
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: "1"
              memory: 4Gi
            limits:
              memory: 4Gi
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/valkey
              readOnly: true
            - name: users
              mountPath: /etc/valkey-acl
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: agentraft-log
        - name: users
          secret:
            secretName: agentraft-log
            items:
              - key: users.acl
                path: users.acl
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 50Gi # on a disk that does not lie about fsync
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: agentraft-log
  namespace: agentraft
spec:
  maxUnavailable: 0 # drain its node by hand: runs wait for it meanwhile, and then continue
  selector:
    matchLabels:
      app: agentraft-log
