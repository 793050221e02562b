# Makes protobuf.txt of the Go types of Kubernetes, whose tags say everything: the number of a field in protobuf, its name in
# JSON, and whether JSON leaves out a zero. In a folder with checkouts of k8s.io/api and k8s.io/apimachinery:
#
#   awk -f protobuf.awk $(ls k8s.io/api/*/v[12]/*.go k8s.io/apimachinery/pkg/apis/meta/v1/*.go | grep -v _test.go) > protobuf.txt
#
# Those of k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1 follow in the same way.
#
# The build fails where it lacks a field. The same tags stand in the type information of kubectl.
#
# A line for each message; a space, the name in JSON and the number for each field. Structs that JSON has inline are messages of
# their own in protobuf, so their fields have the way to them: `configMap 2.19`. `?` stands behind numbers of fields whose zero is
# the same as none, and `!` behind those that JSON never omits, with `*` if they are pointers.

function tag(name) {
    if (!match($0, name ":\"[^\"]*\"")) return ""
    return substr($0, RSTART + length(name) + 2, RLENGTH - length(name) - 3)
}

# The fields of a struct as lines; those of inline structs follow where they stand.
function fields(type, way, indent,    lines, count, i, part) {
    count = split(body[type], lines, "\n")
    for (i = 1; i < count; i++) {
        split(lines[i], part, " ")
        if (part[1] == "inline") fields(part[3], way part[2] ".")
        else print " " part[1] " " way part[2]
    }
}

FNR == 1 {
    package = FILENAME
    sub(/^.*k8s\.io\//, "io.k8s.", package)
    sub(/\/[^\/]*$/, "", package)
    gsub("/", ".", package)
}

/^type [A-Za-z0-9]+ struct {/ { type = package "." $2; next }
/^}/ { type = "" }
# Fields that are gone are kept as comments, for their numbers.
/^[ \t]*\/\// { next }

type != "" && /json:".*protobuf:"/ {
    split(tag("protobuf"), wire, ",")
    json = tag("json")
    name = json
    sub(/,.*/, "", name)
    if (name == "-") next
    if (!(type in body)) order[++types] = type
    if (name == "") {
        if ($1 ~ /\./) { print "a struct of another package is inline: " $0 > "/dev/stderr"; exit 1 }
        body[type] = body[type] "inline " wire[2] " " package "." $1 "\n"
    } else {
        optional = json ~ /omit(empty|zero)/ && $2 !~ /^(\*|\[|map|`)/
        body[type] = body[type] name " " wire[2] (optional ? "?" : json ~ /omit(empty|zero)/ ? "" : $2 ~ /^\*/ ? "*!" : "!") "\n"
    }
}

END {
    for (i = 1; i <= types; i++) {
        print order[i]
        fields(order[i], "")
    }
}
