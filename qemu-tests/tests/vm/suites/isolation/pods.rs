//! Pod manifests of the isolation suite: bystanders and resource exhausters.

/// A serving pod that can see its machine's processes, used to detect disruption.
pub(crate) fn bystander(node: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: bystander-{node}}}
spec:
  nodeName: {node}
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [httpd, -f, -p, '8080']
    readinessProbe: {{tcpSocket: {{port: 8080}}}}
"
    )
}

/// A host-network pod on the second machine, which stands in for any host on the LAN.
pub(crate) const BABBLER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: babbler}
spec:
  nodeName: n2
  hostNetwork: true
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  containers:
  - {name: shell, image: static-bash, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}
";

/// Sends random bytes to the overlay port of machine `$0`, to peer discovery and to cluster DNS for `$1` seconds. Prints the number of
/// rounds.
pub(crate) const BABBLE: &str = "
set -e
for ((rounds = 0; SECONDS < $1; rounds++)); do
  for port in udp/$0/51820 udp/239.255.64.44/6444 udp/10.96.0.10/53 tcp/10.96.0.10/53; do
    exec 3> /dev/$port
    # Whether it is read, refused or cut off is the machine's affair.
    dd if=/dev/urandom bs=$((RANDOM % 1400 + 1)) count=50 >&3 2> /dev/null || :
  done
done
echo $((rounds * 50))
";

/// Pods without limits on the first machine. Each logs when it has exhausted its resource, unless it is killed first.
pub(crate) const ATTACKERS: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: forks, labels: {side: attacker}}
spec:
  nodeName: n1
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    # A shell that cannot fork ends, and what it has started stays. The children block on a FIFO, because an emulated exec is slow.
    command: [sh, -c, 'mkfifo /fifo; (while read line < /fifo & do :; done); echo the worst is done; exec sleep 1000000']
---
apiVersion: v1
kind: Pod
metadata: {name: memory, labels: {side: attacker}}
spec:
  nodeName: n1
  restartPolicy: Never
  containers:
  - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'tail -c 2000000000 /dev/zero']}
---
apiVersion: v1
kind: Pod
metadata: {name: disk, labels: {side: attacker}}
spec:
  nodeName: n1
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'n=0; while fallocate -l 268435456 /x$n; do n=$((n+1)); done; exec sleep 1000000']
---
apiVersion: v1
kind: Pod
metadata: {name: hosts, labels: {side: attacker}}
spec:
  nodeName: n1
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'head -c 300000000 /dev/zero >>/etc/hosts; echo the worst is done; exec sleep 1000000']
";
