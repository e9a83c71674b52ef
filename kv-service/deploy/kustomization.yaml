# Adds TLS and authentication to kubernetes.yaml. docs/kubernetes.md shows how to create the Secret.
#
#   kubectl apply -k kv-service/deploy
#
# Also use this command for later changes, because kubectl apply -f kubernetes.yaml removes TLS.
resources: [kubernetes.yaml]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: kvd
      spec:
        template:
          spec:
            containers:
              - name: kvd
                # The variables of kubernetes.yaml take precedence over the file.
                env:
                  - name: KV_CONFIG
                    value: /etc/kvd/kvd.toml
                  # For kvctl in the same container.
                  - name: KV_CONTEXT
                    value: /etc/kvd/root.context
                # /livez and /readyz need no login.
                startupProbe:
                  httpGet:
                    scheme: HTTPS
                livenessProbe:
                  httpGet:
                    scheme: HTTPS
                readinessProbe:
                  httpGet:
                    scheme: HTTPS
                volumeMounts:
                  - name: config
                    mountPath: /etc/kvd
                    readOnly: true
            volumes:
              - name: config
                secret:
                  secretName: kvd
