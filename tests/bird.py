"""How the chart starts BIRD."""

BIRD_USER = (
    *("setpriv", "--reuid=65532", "--regid=65532", "--clear-groups"),
    *("--inh-caps=-all,+net_bind_service", "--ambient-caps=+net_bind_service"),
)
