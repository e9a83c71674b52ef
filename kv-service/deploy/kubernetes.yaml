# A cluster of three nodes. Each pod gets its name and its addresses from the name that Kubernetes
# gives it, so the cluster needs no operator. docs/kubernetes.md describes how to change its size.
#
#   kubectl apply -f kubernetes.yaml
#   kubectl exec kvd-0 -- kvctl status
#
# kustomization.yaml adds TLS.
apiVersion: v1
kind: Service
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  # Without a cluster IP, each pod has its own DNS name, for example kvd-0.kvd.
  clusterIP: None
  # The nodes must find each other before they can serve requests.
  publishNotReadyAddresses: true
  selector:
    app: kvd
  ports:
    - name: client
      port: 7101
    - name: peer
      port: 7201
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvd
spec:
  # Kubernetes drains only one machine at a time, so a majority of the nodes keeps running.
  maxUnavailable: 1
  selector:
    matchLabels:
      app: kvd
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvd
spec:
  serviceName: kvd
  replicas: 3
  # The nodes create the cluster only when all of them run.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: kvd
  template:
    metadata:
      labels:
        app: kvd
    spec:
      # kvd stops within 5 seconds. A leader first transfers its leadership.
      terminationGracePeriodSeconds: 30
      # Environment variables for other services are not needed.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # Each node needs its own machine, so that one failure stops only one node. To try the cluster on
      # a single machine, remove this rule.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: kvd
      containers:
        - name: kvd
          # Build the image with kv-service/deploy/Dockerfile, and push it to your registry.
          image: kvd:0.1.5
          env:
            - name: KV_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: KV_ADVERTISE_CLIENT
              value: $(KV_NAME).kvd:7101
            - name: KV_ADVERTISE_PEER
              value: $(KV_NAME).kvd:7201
            - name: KV_JOIN
              value: kvd-0.kvd:7201,kvd-1.kvd:7201,kvd-2.kvd:7201
            - name: KV_QUOTA
              value: 1GiB
            - name: KV_LOG_FORMAT
              value: json
          ports:
            - name: client
              containerPort: 7101
            - name: peer
              containerPort: 7201
          # A node with much data needs minutes to load it.
          startupProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 2
            failureThreshold: 450
          # /livez needs no majority, so Kubernetes does not restart the nodes that have survived.
          livenessProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # /readyz needs a leader and a majority. An update waits until each restarted node is ready,
          # but does not check the other nodes before it stops the first one. docs/kubernetes.md shows how
          # to check them.
          readinessProbe:
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 5
            timeoutSeconds: 5
          # docs/sizing.md explains these sizes. A limit for the processor would delay heartbeats.
          resources:
            requests:
              cpu: 500m
              memory: 3Gi
            limits:
              memory: 3Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/kvd
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
