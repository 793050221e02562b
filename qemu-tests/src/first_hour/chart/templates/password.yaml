{{- $name := print .Release.Name "-password" }}
{{- $present := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations: {made: {{ if $present }}earlier{{ else }}now{{ end }}}
data:
  password: {{ if $present }}{{ $present.data.password }}{{ else }}{{ randAlphaNum 12 | b64enc }}{{ end }}
