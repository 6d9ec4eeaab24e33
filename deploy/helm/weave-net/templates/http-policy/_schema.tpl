{{- /*
Parts of the schema of HTTPPolicy. They refuse what weave_py/kubernetes/http_policy/model.py would report as a fault.

The API server prunes unknown fields and nulls before it validates, and also when it reads a stored object. That would
widen a rule. So the schema preserves both, and a validation rule refuses them.
*/}}

{{- /* Earlier API servers overestimate the cost of a sum, or have a faulty containsCIDR. */}}
{{- define "weave-net.http.hasRecentCel" -}}
{{ if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}true{{ end }}
{{- end }}

{{- /* An object with only the given fields. Its size counts unknown fields and nulls. Further rules may follow. */}}
{{- define "weave-net.http.object" -}}
type: object
x-kubernetes-preserve-unknown-fields: true
x-kubernetes-validations:
  - rule: "size(dyn(self)) == 0{{ range . }} + (has(self.{{ . }}) ? 1 : 0){{ end }}"
    message: a field is unknown or has no value; the fields are {{ join ", " . }}
{{- end }}

{{- /* A label selector. The argument says whether it belongs to a rule; elsewhere, nulls are pruned as usual. */}}
{{- define "weave-net.http.selector" -}}
{{- $name := "[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?" }}
{{- $key := printf "^([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?%s$" $name }}
{{- include "weave-net.http.object" (list "matchLabels" "matchExpressions") }}
{{- if . }}
nullable: true
{{- end }}
properties:
  matchLabels:
    type: object
    {{- if . }}
    nullable: true
    {{- end }}
    {{- /* The API server accepts only validation rules whose cost has a limit. */}}
    maxProperties: 64
    additionalProperties: {type: string, {{ if . }}nullable: true, {{ end }}pattern: "^({{ $name }})?$"}
    x-kubernetes-validations:
      - rule: self.all(key, key.matches('{{ $key }}'))
        message: a key is not valid in a label
      - rule: self.all(key, dyn(self[key]) != null)
        message: a label has no value
  matchExpressions:
    type: array
    {{- if . }}
    nullable: true
    {{- end }}
    items:
      {{- ternary (include "weave-net.http.object" (list "key" "operator" "values")) "type: object" . | nindent 6 }}
      required: [key, operator]
      properties:
        key: {type: string, pattern: "{{ $key }}"}
        operator: {type: string}
        values: {type: array, {{ if . }}nullable: true, {{ end }}items: {type: string, pattern: "^({{ $name }})?$"}}
      anyOf:
        - {required: [values], properties: {operator: {enum: [In, NotIn]}, values: {minItems: 1}}}
        - {properties: {operator: {enum: [Exists, DoesNotExist]}, values: {maxItems: 0}}}
{{- end }}

{{- define "weave-net.http.peer" -}}
{{ include "weave-net.http.object" (list "podSelector" "namespaceSelector" "ipBlock") }}
  - rule: has(self.ipBlock) != (has(self.podSelector) || has(self.namespaceSelector))
    message: expected either ipBlock, or podSelector, namespaceSelector or both
properties:
  podSelector:
    {{- include "weave-net.http.selector" true | nindent 4 }}
  namespaceSelector:
    {{- include "weave-net.http.selector" true | nindent 4 }}
  ipBlock:
    {{- include "weave-net.http.object" (list "cidr" "except") | nindent 4 }}
      {{- if include "weave-net.http.hasRecentCel" . }}
      - rule: >-
          !has(self.except) || !isCIDR(self.cidr) ||
          [cidr(self.cidr)].all(block, self.except.all(other, block.containsCIDR(other)))
        message: each entry of except must be within cidr
      {{- end }}
      - rule: "!has(self.except) || !(self.cidr in self.except)"
        message: each entry of except must be smaller than cidr
    nullable: true
    required: [cidr]
    properties:
      cidr: &cidr {type: string, format: cidr, maxLength: 49, not: {pattern: '(^0\d+\.|\.0\d)'}}
      except: {type: array, nullable: true, maxItems: 63, items: *cidr}
{{- end }}

{{- define "weave-net.http.match" -}}
{{ include "weave-net.http.object" (list "method" "path" "headers") }}
  {{- /* The model accepts such a match, which allows nothing, so that the others of a stored rule stay in force. */}}
  - rule: "!has(self.method) || self.method != 'CONNECT'"
    message: no match allows the method CONNECT; a tunnel needs a rule without matches
  {{- if include "weave-net.http.hasRecentCel" . }}
  - rule: >-
      !has(self.headers) ||
      self.headers.map(h, size(h.name) + size(h.value)).sum() + (has(self.path) ? size(self.path.value) : 1) <= 1280
    message: path and headers may have at most 1280 characters
  {{- end }}
properties:
  method: {type: string, nullable: true, pattern: "^[A-Z][A-Z-]{0,31}$"}
  path:
    {{- include "weave-net.http.object" (list "type" "value") | nindent 4 }}
      - rule: "!self.value.contains('*')"
        message: there are no wildcards; for /public/* write /public, which is a prefix
    nullable: true
    required: [value]
    properties:
      type: {type: string, nullable: true, enum: [Exact, PathPrefix]}
      value: {type: string, maxLength: 1024, pattern: "^/([-A-Za-z0-9/._~!$&'()*+,;=:@]|%[0-9a-fA-F]{2})*$"}
  headers:
    type: array
    nullable: true
    maxItems: 8
    x-kubernetes-list-type: map
    x-kubernetes-list-map-keys: [name]
    items:
      {{- include "weave-net.http.object" (list "type" "name" "value") | nindent 6 }}
      required: [name, value]
      properties:
        type: {type: string, nullable: true, enum: [Exact]}
        name: {type: string, pattern: "^[-A-Za-z0-9!#$%&'*+.^_`|~]{1,64}$"}
        value: {type: string, pattern: "^[!-~]([ -~]{0,510}[!-~])?$"}
{{- end }}
