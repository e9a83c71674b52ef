# A three-node cluster. Each node derives its name and addresses from its pod name, so no operator is needed.
# To scale the cluster, see docs/kubernetes.md.
#
#   kubectl apply -f kubernetes.yaml
#   kubectl exec kvd-0 -- kvctl status
#
# kustomization.yaml adds TLS and authentication.
apiVersion: v1
kind: Service
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  # A headless service gives each pod its own DNS name, for example kvd-0.kvd.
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
  # Evict only one pod at a time, so that draining machines preserves quorum.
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
  # The cluster bootstraps only once all nodes are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: kvd
  template:
    metadata:
      labels:
        app: kvd
    spec:
      # kvd shuts down within 5 seconds. A leader transfers leadership first.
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
      # Run each node on its own machine, so that a machine failure takes down only one node. To try the
      # cluster on a single machine, remove this rule.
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
          image: kvd:0.1.11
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
          # Loading a large store can take minutes.
          startupProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 2
            failureThreshold: 450
          # /livez passes without a quorum, so Kubernetes does not restart the surviving nodes.
          livenessProbe:
            httpGet:
              path: /livez
              port: client
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # /readyz requires a leader and a quorum. A rolling update waits for each restarted node to become
          # ready, but stops the first node without checking the others. Check them yourself, as shown in
          # docs/kubernetes.md.
          readinessProbe:
            httpGet:
              path: /readyz
              port: client
            periodSeconds: 5
            timeoutSeconds: 5
          # See docs/sizing.md. There is no CPU limit, because throttling would delay heartbeats.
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
