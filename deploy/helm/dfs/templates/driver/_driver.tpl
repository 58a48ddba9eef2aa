{{/* Parts of the driver's pods. */}}

{{- define "dfs.hasSnapshots" -}}
{{- $wish := toString .Values.snapshots.enabled }}
{{- $exist := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- if or (eq $wish "true") (and (eq $wish "auto") $exist) }}true{{ end }}
{{- end }}

{{/* ROOT NAME */}}
{{- define "dfs.sidecar" -}}
name: {{ last . }}
image: {{ get (first .).Values.sidecars (last .) | quote }}
resources: {{ toJson (first .).Values.sidecars.resources }}
{{ include "dfs.unprivilegedContainer" . }}
{{- end }}

{{- define "dfs.livenessSidecar" -}}
{{ include "dfs.sidecar" (list . "livenessprobe") }}
args: [--csi-address=/csi/csi.sock, --health-port=9808, --probe-timeout=10s]
volumeMounts: [{name: socket, mountPath: /csi}]
{{- end }}

{{/* They do not depend on the cluster, so an outage restarts no driver. */}}
{{- define "dfs.driverProbes" -}}
startupProbe:
  httpGet: {path: /healthz, port: 9808}
  periodSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: /healthz, port: 9808}
  periodSeconds: 20
  timeoutSeconds: 15
  failureThreshold: 5
{{- end }}

{{/* What the plugin and the mounter share. /run is empty after a reboot, as the mount table is. */}}
{{- define "dfs.hostVolumes" -}}
- name: kubelet
  hostPath: {path: {{ quote .Values.driver.kubeletDir }}, type: Directory}
- name: state
  hostPath: {path: /run/dfs-csi/{{ .Values.driver.name }}, type: DirectoryOrCreate}
- name: control
  hostPath: {path: /run/dfs-mount, type: DirectoryOrCreate}
{{- end }}

{{- define "dfs.hostMounts" -}}
- {name: kubelet, mountPath: {{ quote .Values.driver.kubeletDir }}, mountPropagation: Bidirectional}
- {name: state, mountPath: /run/dfs-csi}
- {name: control, mountPath: /run/dfs-mount}
{{- end }}
