#!/bin/sh -e
# The shop survives the loss of its machine.
podium local snapshot load ready --name "test-$$"
trap 'podium down --name "test-$$" --force --delete --yes' EXIT
shop=$(podium local forward 0:30080 --name "test-$$")
get() { curl --fail --silent --noproxy '*' --max-time 5 --retry 100 --retry-delay 1 --retry-all-errors "http://$shop"; }
before=$(get)
podium local fault power-off "$before" --name "test-$$"
after=$(get)
test "$after" != "$before"
