{{- $config := include "highway.config" . | fromYaml }}
{{- $several := gt (int .Values.nodes) 1 }}
{{- if and $several (ne (dig "storage" "engine" "embedded" $config) "jetstream") }}
{{- fail "nodes above 1 needs config.storage.engine: jetstream; otherwise each pod would be a broker with other messages" }}
{{- end }}
{{- $httpPort := include "highway.port" $config.http | default 8080 }}
{{- /*
With a full disk, /readyz fails. One of several nodes then leaves the Services to the others. The only pod must stay in them, and be
able to start, because it still serves subscribers, metrics and the dashboard.
*/}}
{{- $ready := ternary "/readyz" "/livez" $several }}
# One broker is one process with one disk. After a crash of its node, the next pod gets the same disk.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: &labels
    app.kubernetes.io/name: highway
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  replicas: {{ if kindIs "invalid" .Values.nodes }}1{{ else }}{{ int .Values.nodes }}{{ end }}
  # With the default, a pod that can't start would not be replaced after `helm upgrade` repaired the values.
  podManagementPolicy: Parallel
  serviceName: {{ .Release.Name }}
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
      annotations:
        # Another configuration starts a new pod.
        checksum/config: {{ toYaml .Values.config | sha256sum }}
    spec:
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if $several }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      {{- end }}
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      containers:
        - name: highway
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.allowTrim }}
          args: [serve, -c, /etc/highway/highway.yaml, --allow-trim]
          {{- end }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # Recovery after a crash is part of the start: the HTTP port opens after it.
          startupProbe:
            httpGet: {path: {{ $ready }}, port: {{ $httpPort }}}
            failureThreshold: 60
            periodSeconds: 5
          readinessProbe:
            httpGet: {path: {{ $ready }}, port: {{ $httpPort }}}
          livenessProbe:
            httpGet: {path: /livez, port: {{ $httpPort }}}
            timeoutSeconds: 10
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/highway}
            - {name: config, mountPath: /etc/highway}
            {{- if .Values.secretName }}
            - {name: secrets, mountPath: /etc/highway-secrets}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: tmp
          emptyDir: {}
        {{- if .Values.secretName }}
        - name: secrets
          secret: {secretName: {{ .Values.secretName }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: {{ toJson .Values.storage.storageClassName }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
{{- if $several }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: highway
      app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
