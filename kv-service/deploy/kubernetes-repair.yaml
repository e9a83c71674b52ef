# A pod that mounts a stopped node's volume, for restoring a backup or recovering from quorum loss. See
# docs/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: kvd-repair
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  volumes:
    - name: data
      persistentVolumeClaim:
        # The volume that belongs to kvd-0.
        claimName: data-kvd-0
    - name: backup
      emptyDir: {}
  containers:
    - name: kvd
      # The same image as in kubernetes.yaml.
      image: kvd:0.1.11
      # This command waits for input, so the container keeps running.
      command: [kvctl, shell]
      stdin: true
      securityContext: &restricted
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
      volumeMounts: &mounts
        - name: data
          mountPath: /var/lib/kvd
        - name: backup
          mountPath: /backup
    # The kvd image has no shell or file utilities.
    - name: files
      image: busybox:1.37
      command: [sleep, infinity]
      securityContext: *restricted
      volumeMounts: *mounts
