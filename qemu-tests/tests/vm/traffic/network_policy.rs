//! End-to-end NetworkPolicy test across two nodes, from the API to both kernels. Rule semantics are tested in
//! `podium-network-policy-rules` and `podium-node-network`.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, project};

pub(crate) const SCENARIOS: &[Scenario] =
    &[("network policies keep pods apart, from their first packet", policies_keep_pods_apart)];

/// Test pods. At startup, `web` tries to connect to another node's API, which no policy allows.
const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec:
  nodeName: n2
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  containers:
  - name: db
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [httpd, -f, -p, '8080', -h, /etc]
    ports: [{name: data, containerPort: 8080}]
    readinessProbe: {tcpSocket: {port: data}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  nodeName: n1
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'nc -w 2 OTHER 6443 </dev/null && echo open || echo closed; exec sleep 1000000']
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {selector: {app: db}, ports: [{port: 8080}]}
";

const ROSTERS: &str = "/apis/podium.dev/v1/podrosters";

/// Counts the hosts that a pod can reach on the port of `db` within the timeout.
fn reaches(
    rig: &Rig,
    (namespace, pod): (&str, &str),
    hosts: &str,
    seconds: u32,
) -> anyhow::Result<usize> {
    let script = format!(
        "for host in {hosts}; do (nc -w {seconds} $host 8080 </dev/null >/dev/null && echo yes) & done; wait"
    );
    Ok(rig.shell(namespace, pod, &script)?.lines().count())
}

fn policies_keep_pods_apart(rig: &mut Rig) -> anyhow::Result<()> {
    let (web, client) = (("shop", "web"), ("default", "client"));
    ensure!(rig.list(ROSTERS)?.is_empty(), "a cluster without policies has rosters");
    let example = std::fs::read_to_string(project().join("examples/network-policies.yaml"))?;
    let other = rig.cluster.address(1).to_string();
    rig.apply(&format!("{example}---{}", PODS.replace("OTHER", &other)))?;
    // The probe comes from the pod's own node.
    rig.wait_for_pods("shop", &["db", "web"])?;
    let addresses = rig.field("shop", "pod/db", ".status.podIPs[*].ip")?;
    let count = addresses.split_whitespace().count();
    rig.until("web to reach db, by its addresses and by its name", |rig| {
        Ok((reaches(rig, web, &format!("{addresses} db"), 5)? == count + 1).then_some(()))
    })?;
    ensure!(reaches(rig, client, &addresses, 1)? == 0, "a pod of another namespace reaches db");
    let first = rig.until("web to say how its first packet has fared", |rig| {
        Ok(rig
            .kubectl
            .run(&["logs", "-n", "shop", "web"])?
            .lines()
            .last()
            .filter(|it| ["open", "closed"].contains(it))
            .map(str::to_owned))
    })?;
    ensure!(first == "closed", "a pod's first packet has passed its policies");
    let drops = rig.podium(&["drops", "-n", "shop"])?;
    for line in [
        "n2: pod default/client → pod shop/db, TCP 8080: no NetworkPolicy of the server allows it",
        "n1: pod shop/web → machine n2, TCP 6443: no NetworkPolicy of the client allows it",
    ] {
        ensure!(drops.contains(line), "{line:?} is not in\n{drops}");
    }
    let metrics = rig.kubectl.run(&["get", "--raw", "/api/v1/nodes/n2/proxy/metrics"])?;
    let counted = metrics
        .lines()
        .find_map(|it| it.strip_prefix("podium_filter_dropped_packets_total{reason=\"ingress\"} "));
    ensure!(counted.is_some_and(|packets| packets != "0"), "{metrics}");
    rig.kubectl.run(&["delete", "-n", "shop", "networkpolicies", "--all"])?;
    rig.until("db to be open, and the rosters to be gone", |rig| {
        Ok((reaches(rig, client, &addresses, 1)? > 0 && rig.list(ROSTERS)?.is_empty())
            .then_some(()))
    })?;
    rig.kubectl.run(&["delete", "namespace", "shop", "--wait=false"]).map(drop)
}
