{{- $self := list . "mounter" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  # The new pod takes the mounts over, and only then becomes ready and ends the old one.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "dfs.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
    spec:
      {{- include "dfs.pod" (list . .Values.node) | nindent 6 }}
      automountServiceAccountToken: false
      securityContext: {runAsUser: 0, runAsGroup: 0}
      # A mount must see a waiting program to notice that it was killed.
      hostPID: true
      terminationGracePeriodSeconds: {{ int .Values.mounter.terminationGracePeriodSeconds }}
      containers:
        - name: mounter
          {{- include "dfs.image" . | nindent 10 }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          args: [dfs-csi, mounter, --ready-file=/tmp/ready]
          # The mounts cannot share the image's port.
          env: [{name: DFS_METRICS, value: "off"}]
          # No probe may restart it. Nor may a slow one make it unready: an upgrade would then delete it.
          readinessProbe:
            exec: {command: [test, -e, /tmp/ready]}
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 100
          resources: {{ toJson .Values.mounter.resources }}
          volumeMounts:
            {{- include "dfs.hostMounts" . | nindent 12 }}
            - {name: fuse, mountPath: /dev/fuse}
            # A mount sets its readahead there. A pod's own /sys can be read-only despite its privileges.
            - {name: readahead, mountPath: /sys/devices/virtual/bdi}
            - {name: journals, mountPath: /var/lib/dfs}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "dfs.hostVolumes" . | nindent 8 }}
        - {name: fuse, hostPath: {path: /dev/fuse, type: CharDevice}}
        - {name: readahead, hostPath: {path: /sys/devices/virtual/bdi, type: Directory}}
        # They must outlast the pod and a reboot.
        - name: journals
          hostPath:
            path: "{{ .Values.driver.kubeletDir }}/plugins/{{ .Values.driver.name }}/journals"
            type: DirectoryOrCreate
        - {name: tmp, emptyDir: {medium: Memory}}
