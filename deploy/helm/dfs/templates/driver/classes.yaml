apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driver.name }}
  labels: {{- include "dfs.labels" (list . "driver") | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: false
  # kubelet passes fsGroup to the driver whatever this says. With None it never walks a volume itself.
  fsGroupPolicy: None
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  labels: {{- include "dfs.labels" (list $ "driver") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: {{ quote $.Values.driver.name }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "dfs.text" $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if include "dfs.hasSnapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .Values.snapshots.className }}
  labels: {{- include "dfs.labels" (list . "driver") | nindent 4 }}
driver: {{ quote .Values.driver.name }}
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
{{- end }}
