# Adds TLS to kubernetes.yaml. docs/kubernetes.md shows how to create the certificates.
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
                # kvctl in the same container uses these variables, too.
                env:
                  - name: KV_TLS_CA
                    value: /etc/kvd/ca.pem
                  - name: KV_TLS_CERT
                    value: /etc/kvd/kvd.pem
                  - name: KV_TLS_KEY
                    value: /etc/kvd/kvd-key.pem
                # The kubelet has no client certificate, and /livez and /readyz do not require one.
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
                  - name: certificates
                    mountPath: /etc/kvd
                    readOnly: true
            volumes:
              - name: certificates
                secret:
                  secretName: kvd-certificates
