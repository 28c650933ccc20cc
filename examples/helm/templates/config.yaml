apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  {{- if kindIs "string" .Values.config }}
  highway.yaml: {{ toJson .Values.config }}
  {{- else }}
  highway.yaml: |
    {{- toYaml .Values.config | nindent 4 }}
  {{- end }}
