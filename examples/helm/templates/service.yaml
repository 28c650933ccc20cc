apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  type: {{ .Values.service.type }}
  {{- if gt (int .Values.nodes) 1 }}
  # At any other node, a login has to ask all nodes for its session. A day is the longest time that Kubernetes allows.
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  {{- end }}
  selector:
    app.kubernetes.io/instance: {{ .Release.Name }}
  ports:
    {{- range $name, $listener := .Values.config.listeners }}
    - {name: {{ $name }}, port: {{ $listener.port }}, targetPort: {{ $listener.port }}}
    {{- end }}
    {{- if eq .Values.service.type "ClusterIP" }}
    - {name: http, port: {{ .Values.config.http.port }}, targetPort: {{ .Values.config.http.port }}}
    {{- end }}
---
# The HTTP port has no TLS, and its token can change the broker, so it stays inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-http
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/instance: {{ .Release.Name }}
  ports:
    - {name: http, port: {{ .Values.config.http.port }}, targetPort: {{ .Values.config.http.port }}}
