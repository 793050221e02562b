//! Dual-stack tests: IPv6 is enabled in a running cluster, and stays enabled for later scenarios.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, client_on};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("a running cluster gets IPv6", a_running_cluster_gets_ipv6),
    ("pods and services are reached by both families", pods_and_services_have_both_families),
];

const WEB: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: families}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: families, labels: {app: web}}
spec:
  nodeName: n2
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'mkdir /www; echo $ADDRESSES > /www/index.html; exec httpd -f -h /www']
    env: [{name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}]
---
apiVersion: v1
kind: Service
metadata: {name: both, namespace: families}
spec: {selector: {app: web}, ports: [{port: 80}], ipFamilyPolicy: RequireDualStack}
---
apiVersion: v1
kind: Service
metadata: {name: six, namespace: families}
spec: {selector: {app: web}, ports: [{port: 80}], ipFamilies: [IPv6]}
";

/// Returns the space-separated values at an object's JSONPath.
fn words(rig: &Rig, namespace: &str, object: &str, path: &str) -> anyhow::Result<Vec<String>> {
    Ok(rig.field(namespace, object, path)?.split_whitespace().map(str::to_owned).collect())
}

fn are_both(addresses: &[String], ipv4: &str, ipv6: &str) -> bool {
    matches!(addresses, [first, second] if first.starts_with(ipv4) && second.starts_with(ipv6))
}

fn a_running_cluster_gets_ipv6(rig: &mut Rig) -> anyhow::Result<()> {
    let before = words(rig, "default", "pod/client", ".status.podIPs[*].ip")?;
    rig.add_ipv6()?;
    for node in ["node/n1", "node/n2"] {
        rig.until("a node to have both families", |rig| {
            let parts = words(rig, "default", node, ".spec.podCIDRs[*]")?;
            let own = r#".status.addresses[?(@.type=="InternalIP")].address"#;
            let own = words(rig, "default", node, own)?;
            let has = are_both(&parts, "10.244.", "fd00:10:244::");
            Ok((has && are_both(&own, "10.77.0.", "fd77::")).then_some(()))
        })?;
    }
    let after = words(rig, "default", "pod/client", ".status.podIPs[*].ip")?;
    ensure!(
        before.len() == 1 && after == before,
        "a pod that ran had {before:?}, and has {after:?}"
    );
    rig.kubectl.run(&["delete", "pod/client"])?;
    rig.apply(&client_on("client", "n1"))?;
    rig.wait_for_pods("default", &["client"])?;
    let own = words(rig, "default", "pod/client", ".status.podIPs[*].ip")?;
    ensure!(are_both(&own, "10.244.", "fd00:10:244::"), "a new pod has {own:?}");
    let hosts = rig.exec(&["cat", "/etc/hosts"])?;
    ensure!(own.iter().all(|address| hosts.contains(&format!("{address}\tclient"))), "{hosts}");
    Ok(())
}

fn pods_and_services_have_both_families(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(WEB)?;
    rig.wait_for_pods("families", &["web"])?;
    let pod = words(rig, "families", "pod/web", ".status.podIPs[*].ip")?;
    let node = words(rig, "families", "pod/web", ".status.hostIPs[*].ip")?;
    let service = words(rig, "families", "service/both", ".spec.clusterIPs[*]")?;
    ensure!(are_both(&pod, "10.244.", "fd00:10:244::"), "the pod has {pod:?}");
    ensure!(are_both(&node, "10.77.0.", "fd77::"), "its node has {node:?}");
    ensure!(are_both(&service, "10.96.", "fd00:10:96::"), "the Service has {service:?}");
    let hosts = format!("[{}] {} [{}] both.families six.families", pod[1], service[0], service[1]);
    let script =
        format!("set -f; for host in {hosts}; do timeout 10 wget -qO- http://$host/; done");
    rig.until("every way to lead to the pod", |rig| {
        let answers = rig.exec(&["sh", "-c", &script])?;
        ensure!(answers.lines().eq([pod.join(",").as_str(); 5]), "{hosts} answer {answers:?}");
        Ok(Some(()))
    })?;
    // Test a fragmented ping, the other node's API, and both the A and AAAA records.
    let script = format!(
        "ping -c 1 -W 20 -s 4000 {} && nc -w 10 {} 6443 </dev/null && nslookup both.families.svc.cluster.local",
        pod[1], node[1]
    );
    let said = rig.exec(&["sh", "-c", &script])?;
    ensure!(service.iter().all(|address| said.contains(address)), "{said}");
    rig.kubectl.run(&["delete", "namespace", "families", "--wait=false"]).map(drop)
}
