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
                  # A variable can refer only to earlier ones, and kustomize puts those of kubernetes.yaml last.
                  - name: POD
                    valueFrom:
                      fieldRef:
                        fieldPath: metadata.name
                  - name: NAMESPACE
                    valueFrom:
                      fieldRef:
                        fieldPath: metadata.namespace
                  - name: CLUSTER_DOMAIN
                    value: cluster.local
                  # The DNS names of the Service and of this pod, for the node's certificate. This list replaces
                  # tls-hosts in kvd.toml, so add any other names here, such as a load balancer's.
                  - name: KV_TLS_HOSTS
                    value: "kvd,kvd.$(NAMESPACE),kvd.$(NAMESPACE).svc,kvd.$(NAMESPACE).svc.$(CLUSTER_DOMAIN),\
                      $(POD).kvd.$(NAMESPACE),$(POD).kvd.$(NAMESPACE).svc,\
                      $(POD).kvd.$(NAMESPACE).svc.$(CLUSTER_DOMAIN)"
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
