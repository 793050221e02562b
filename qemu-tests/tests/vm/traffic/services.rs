//! Tests of every access path to one Service. Both endpoints are on n2, and the client is on n1.

use std::collections::BTreeSet;

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario, http_get};
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] =
    &[("a service is reached by every way", a_service_is_reached_by_every_way)];

const NAMESPACE: &str = "ways";
const NODE_PORT: u16 = 30_190;
const HEALTH_PORT: u16 = 30_191;
const EXTERNAL: &str = "198.51.100.7";
const WHO: &str = "/cgi-bin/who";
/// Answers with the pod's name and the client's address.
const SERVER: &str = r"mkdir -p /www/cgi-bin
printf '%s\n' '#!/bin/sh' 'echo Content-Type: text/plain; echo; echo $(hostname) $REMOTE_ADDR' > /www/cgi-bin/who
chmod +x /www/cgi-bin/who
exec httpd -f -p 8080 -h /www";

fn pod(name: &str, script: &str) -> Value {
    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"nodeName": "n2", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false, "containers": [container]}})
}

fn objects() -> Value {
    let [mut a, mut b] = ["a", "b"].map(|name| pod(name, SERVER));
    for server in [&mut a, &mut b] {
        server["metadata"]["labels"] = json!({"app": "web"});
    }
    a["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 8080, "hostPort": 54_323, "hostIP": "127.0.0.1"}]);
    let mut on_node = pod("on-node", "exec sleep 1000000");
    on_node["spec"]["hostNetwork"] = json!(true);
    let ports = json!([{"name": "http", "port": 80, "targetPort": 8080, "nodePort": NODE_PORT}, {"name": "sctp", "port": 3868, "protocol": "SCTP"}]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": NAMESPACE}, "spec": {
        "type": "LoadBalancer", "loadBalancerClass": "example.com/nobody", "selector": {"app": "web"}, "ports": ports,
        "externalIPs": [EXTERNAL], "externalTrafficPolicy": "Local", "healthCheckNodePort": HEALTH_PORT, "sessionAffinity": "ClientIP"}});
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    json!({"apiVersion": "v1", "kind": "List", "items": [namespace, a, b, on_node, service]})
}

fn a_service_is_reached_by_every_way(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&objects().to_string())?;
    rig.wait_for_pods(NAMESPACE, &["--all"])?;
    let checks = [
        outsiders_keep_their_address,
        clients_stay_until_that_is_switched_off,
        the_node_has_its_ports,
        pod_keeps_its_address_at_another_nodes_port,
        the_path_is_told,
    ];
    let shown = checks.into_iter().try_for_each(|check| check(rig));
    rig.kubectl.run(&["delete", "namespace", NAMESPACE, "--wait=false"])?;
    shown
}

fn outsiders_keep_their_address(rig: &mut Rig) -> anyhow::Result<()> {
    for (machine, status, endpoints) in [(1, " 200 ", 2), (0, " 503 ", 0)] {
        let port = rig.forward_port(machine, HEALTH_PORT)?;
        rig.until("a node to tell how many endpoints it has", |_| {
            let answer = http_get(port, "/healthz")?;
            ensure!(
                answer.contains(status)
                    && answer.contains(&format!("\"localEndpoints\":{endpoints}")),
                "{answer}"
            );
            Ok(Some(()))
        })?;
    }
    let port = rig.forward_port(1, NODE_PORT)?;
    let answer = rig.until("an answer through the node's port", |_| {
        Ok(Some(http_get(port, WHO)?).filter(|it| it.contains(" 200 ")))
    })?;
    ensure!(answer.trim_end().trim_end_matches(']').ends_with("10.77.0.1"), "{answer}");
    Ok(())
}

/// The pods that answer twelve requests of the client.
fn answering(rig: &Rig, host: &str) -> anyhow::Result<BTreeSet<String>> {
    let said = rig.exec(&[
        "sh",
        "-c",
        &format!("for _ in $(seq 12); do timeout 20 wget -qO- http://{host}{WHO} || exit 1; done"),
    ])?;
    Ok(said.lines().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())).collect())
}

/// Tests session affinity through the external IP, which a pod can reach even without a local endpoint.
fn clients_stay_until_that_is_switched_off(rig: &mut Rig) -> anyhow::Result<()> {
    let pods =
        rig.until("an answer at the external address", |rig| answering(rig, EXTERNAL).map(Some))?;
    ensure!(pods.len() == 1, "with affinity {pods:?} answer");
    rig.kubectl.run(&[
        "patch",
        "-n",
        NAMESPACE,
        "service/web",
        "-p",
        r#"{"spec":{"sessionAffinity":"None"}}"#,
    ])?;
    rig.until("both pods to answer", |rig| Ok((answering(rig, EXTERNAL)?.len() == 2).then_some(())))
}

fn the_node_has_its_ports(rig: &mut Rig) -> anyhow::Result<()> {
    let script = format!("timeout 20 wget -qO- http://127.0.0.1:54323{WHO}");
    let said = rig.until("the host port at loopback", |rig| {
        rig.shell(NAMESPACE, "on-node", &script).map(Some)
    })?;
    ensure!(said.starts_with("a "), "{said}");
    Ok(())
}

fn pod_keeps_its_address_at_another_nodes_port(rig: &mut Rig) -> anyhow::Result<()> {
    let script = format!("timeout 20 wget -qO- http://{}:{NODE_PORT}{WHO}", rig.cluster.address(1));
    let answer = rig
        .until("the other node's port", |rig| rig.shell("default", "client", &script).map(Some))?;
    let client = rig.field("default", "pod/client", ".status.podIP")?;
    ensure!(
        answer.trim_end().trim_end_matches(']').ends_with(client.trim()),
        "{answer} is not from {client}"
    );
    Ok(())
}

fn the_path_is_told(rig: &mut Rig) -> anyhow::Result<()> {
    let said = rig.podium(&["path", "client", "web.ways:http"])?;
    ensure!(said.contains("2 of 2") && said.contains("Nothing blocks this path"), "{said}");
    ensure!(
        rig.podium(&["path", "client", "web.ways:81"]).is_err(),
        "a port that it has not is no trouble"
    );
    Ok(())
}
