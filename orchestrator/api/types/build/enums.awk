# Generates enums.txt, which has one line per enum field: the type, the field and the values as a JSON array. In a Kubernetes checkout:
#
#   awk -f enums.awk pkg/generated/openapi/zz_generated.openapi.go > enums.txt

/^func schema_/ {
    type = $2
    sub(/\(.*/, "", type)
    if (type !~ /_v[12]_/ || !sub(/^schema_k8sio_api_/, "io.k8s.api.", type)) type = ""
    gsub("_", ".", type)
}

/^\t+"[A-Za-z0-9]+": \{$/ { field = $1; gsub(/[":]/, "", field) }

type != "" && $1 == "Enum:" {
    sub(/^.*interface\{\}\{/, "")
    sub(/\}.*$/, "")
    print type, field, "[" $0 "]"
}
