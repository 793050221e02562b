# The differences from kube-apiserver that are intended, or due to the reference's version. Bugs do not belong here.
# `make update-snapshots` generates docs/reference/api-differences.md from this file.
#
# A difference covers a mismatch if all regular expressions of one of its `matches` entries match:
#
#   request    the kind, field, operation and value: `apps/v1/Deployment spec.replicas create -1`
#   mismatch   the aspect and detail, as in mismatches.txt: `Rejected spec.x: Forbidden`
#   response   the message of Podium's response

- summary: Fields of [unsupported features](limitations.md), such as in-tree volume plugins, are rejected with 422.
  reason: Podium does not store a setting that it would ignore.
  category: intended
  matches:
    - {response: not supported by Podium}
