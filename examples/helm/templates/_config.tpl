{{/*
The keys of the broker's configuration, for the templates that need its ports or its engine. Read the result with `fromYaml`.
Only the ConfigMap passes the configuration on, because Helm's YAML changes values: it reads ON and y as true.
*/}}
{{- define "highway.config" }}
{{- $config := .Values.config }}
{{- if kindIs "string" $config }}
  {{- $config = fromYaml $config }}
  {{- if $config.Error }}
    {{- fail (print "config is not the text of a highway.yaml; pass a file with --set-file config=FILE: " $config.Error) }}
  {{- end }}
{{- end }}
{{- /* Without these keys, the pod would fail its probes, or store nothing on its disk. */}}
{{- if not (and $config.data_dir $config.listeners (dig "http" "bind" "" $config)) }}
  {{- fail "config needs data_dir, listeners and http.bind. A text replaces all defaults and can't be changed with --set: edit a copy of the chart's highway.yaml, and pass it with --set-file config=FILE" }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/* The port of a listener or of `http`, from `port` or from `bind: HOST:PORT`. It is empty if the section has neither. */}}
{{- define "highway.port" }}
{{- .port | default (regexFind `^([^:]*|\[.*\]):\d+$` (.bind | default "" | toString) | splitList ":" | last) }}
{{- end }}
