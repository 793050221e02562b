//! A rig file on the native provider, from its first start to its deletion.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{WAIT_TIMEOUT, refused};
use serde_json::Value;

use super::{Project, check_mounts, describe_site_pod};

const IMAGE: &str = "nowhere.invalid/site:1";
const RIG: &str = "kind: Rig
provider: native
nodes: 2
memory: 1G
offline: true
noRegistry: true
configPatch: {cluster: {overlay: vxlan}, timings: {factor: 3}}
machines:
  n2:
    labels: {disk: ssd}
    taints: ['only=site:PreferNoSchedule']
    mount: ['../site:/srv/site:ro', '../out:/var/out']
load: ['containers-storage:nowhere.invalid/site:1']
apply: [deploy]
wait: true
forward: ['0:30080']
";
/// The ConfigMap precedes its namespace.
const OBJECTS: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: early, namespace: late}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: late}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: edited}, data: {by: file}}
---
{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {type: LoadBalancer, selector: {app: site}, ports: [{port: 80, nodePort: 30080}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: udp}
spec:
  nodeName: n1
  terminationGracePeriodSeconds: 1
  containers:
  - name: netcat
    image: nowhere.invalid/site:1
    command: [sh, -c, 'while :; do echo pong | netcat -u -l -W 2 5353; done']
    ports: [{containerPort: 5353, hostPort: 5353, protocol: UDP}]
";
/// Without the probe, the pod would be ready for as long as its command runs.
const FAILING_POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: check}
spec:
  restartPolicy: Never
  containers:
  - {name: a, image: 'nowhere.invalid/site:1', command: ['false'], readinessProbe: {tcpSocket: {port: 80}}}
";
/// Its pod may be ready for a moment, which does not end the wait for a Job.
const FAILING_JOB: &str = "apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{name: a, image: 'nowhere.invalid/site:1', command: [sh, -c, 'sleep 1; false']}]
";
/// Gives buildah a store in the project.
const STORE: &str = r#"printf '[storage]\ndriver="vfs"\ngraphroot="%s/store"\nrunroot="%s/run"\n' "$PWD" "$PWD" >storage.conf
    export CONTAINERS_STORAGE_CONF=$PWD/storage.conf"#;

#[test]
fn rig_file_describes_a_cluster_and_up_reports_what_fails() -> anyhow::Result<()> {
    let project = Project::create()?;
    project.write("rig/rig.yaml", &format!("\u{feff}{}", RIG.replace('\n', "\r\n")))?;
    project.write("rig/deploy/objects.yaml", OBJECTS)?;
    project.write("rig/deploy/site.yaml", &describe_site_pod("n2", IMAGE))?;
    project.write("site/index.html", "from the host")?;
    content::netcat(&project.cache)?.write_archive(IMAGE, &project.path("site.tar"))?;
    let output = project.run(&format!("{STORE}; mkdir out; buildah pull -q oci-archive:site.tar >&2; podium up -f rig/rig.yaml -o json"))?;
    check_cluster(&project, &serde_json::from_str(&output)?)?;
    check_udp(&project)?;
    check_direct_connection(&project)?;
    check_restart(&project)?;
    project.run("podium down --force")?;
    check_failures(&project)?;
    let output = project.run("podium down --name dmeo --delete --yes")?;
    ensure!(output.starts_with("there is no local cluster dmeo"), "{output}");
    project.run("podium local list | grep -q demo; podium down --force --delete --yes; test -s site/index.html").map(drop)
}

fn check_cluster(project: &Project, result: &Value) -> anyhow::Result<()> {
    let state = project.run(
        "kubectl get pod site -o jsonpath='{.status.containerStatuses[0].ready} '
         kubectl get nodes -l disk=ssd -o jsonpath='{.items[*].metadata.name} {..taints[*].key} '
         kubectl get configmap -n late early -o name
         kubectl get events -o jsonpath='{.items[?(@.reason==\"Pulling\")].message}'",
    )?;
    ensure!(state == "true n2 only configmap/early", "{state}");
    let node_port =
        result["forwards"][0]["address"].as_str().with_context(|| result.to_string())?;
    let load_balancer = project.run(
        "kubectl wait service/site --for=jsonpath={..ingress[0].ip} >&2
         podium local forward 0:$(kubectl get service/site -o jsonpath={..ingress[0].ip}):80",
    )?;
    for address in [node_port, &load_balancer] {
        ensure!(project.fetch(address)? == "from the host");
    }
    check_mounts(project)
}

fn check_udp(project: &Project) -> anyhow::Result<()> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect(project.run("podium local forward 0:n1:5353/udp")?)?;
    socket.set_read_timeout(Some(Duration::from_millis(500)))?;
    let (started, mut reply) = (Instant::now(), [0; 5]);
    while socket.send(b"ping").and_then(|_| socket.recv(&mut reply)).is_err() {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "no reply by UDP");
    }
    ensure!(&reply == b"pong\n");
    Ok(())
}

/// The host has no route to the addresses that `podium status` shows.
fn check_direct_connection(project: &Project) -> anyhow::Result<()> {
    let status = project.run("podium machine status 10.77.0.11")?;
    ensure!(status.starts_with("n2, Podium "), "{status}");
    let config = project.run("podium machine config 10.77.0.10 --direct --name demo")?;
    ensure!(config.contains("cluster:"), "{config}");
    let forward = "podium local forward 0:10.77.0.10:6445";
    ensure!(project.run(forward)? == project.run(forward)?, "each request opens another port");
    Ok(())
}

/// A second start applies a changed manifest, and keeps what was edited or deleted in the cluster.
fn check_restart(project: &Project) -> anyhow::Result<()> {
    project.run(
        "kubectl patch configmap edited -p '{\"data\": {\"by\": \"hand\"}}'
         kubectl delete service site; podium down --force",
    )?;
    let changed = OBJECTS.replace("namespace: late}", "namespace: late}, data: {by: change}");
    project.write("rig/deploy/objects.yaml", &changed)?;
    let output = project.run("podium up --load site.tar 2>&1")?;
    ensure!(output.contains("service/site stays deleted"), "{output}");
    let state = project.run(
        "kubectl get configmap edited -o jsonpath='{.data.by} '
         kubectl get configmap -n late early -o jsonpath='{.data.by} '
         kubectl get service site --ignore-not-found -o name",
    )?;
    ensure!(state == "hand change", "{state}");
    Ok(())
}

/// None of these starts names the file, which the cluster remembers.
fn check_failures(project: &Project) -> anyhow::Result<()> {
    project.write(
        "typo.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: shop}, date: {a: b}}",
    )?;
    let error =
        refused(project.run(&format!("{STORE}; podium up --apply typo.yaml")), "configmap/shop")?;
    ensure!(error.contains("date") && !error.contains("s  ready ("), "{error}");
    refused(project.run("podium up --load missing.tar"), "is up already")?;
    project.run("kubectl get node n2; podium down --force")?;

    for (manifest, failure) in
        [(FAILING_POD, "pod/check has failed"), (FAILING_JOB, "job/migrate has failed")]
    {
        project.write("failing.yaml", manifest)?;
        refused(project.run("podium up --load site.tar --apply failing.yaml"), failure)?;
        project.run("podium down --force")?;
    }

    refused(project.run("podium up --nodes 1 --load site.tar"), "there is no n2")?;
    refused(
        project.run("podium up --no-file --no-registry --nodes 2 --timeout 1ms"),
        "not ready after",
    )?;
    project.run("podium down --force")?;
    refused(project.run("podium up --dns 127.0.0.1"), "until you pass --online").map(drop)
}
