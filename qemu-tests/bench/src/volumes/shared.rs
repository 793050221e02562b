//! fio on shared volumes in QEMU, beside Debian's NFS server. All servers are on the second machine, and fio is on the first.

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine, tune_for_storage};
use serde_json::json;

use super::{Rates, Targets, fill_files, format_table, push_fio, run_workloads};
use crate::Bench;

const ROUNDS: usize = 5;
/// Debian's server, and shared volumes with one and with two replicas.
const TARGETS: Targets = ["debian", "single", "replicated"];
/// The server's programs and their libraries.
const PACKAGES: &str = "nfs-kernel-server libblkid1 libc6 libcap2 libcom-err2 libgssapi-krb5-2 libk5crypto3 libkeyutils1 libkrb5-3 \
    libkrb5support0 libnsl2 libtirpc-common libtirpc3 libuuid1 libwrap0";

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut options = tune_for_storage(bench.options("bench-shared", 1)?.with_workers(1));
    options.machine = None;
    let rig = &mut Rig::boot(&options)?;
    start_servers(rig)?;
    start_client(rig)?;
    fill_files(rig, TARGETS)?;
    let mut rates = Rates::new();
    for round in 0..ROUNDS {
        run_workloads(rig, TARGETS, round, "--time_based", &mut rates)?;
    }
    let servers =
        rig.field("default", "replicatedvolumes", ".items[*].spec.export.server.nodeName")?;
    ensure!(servers == "n2 n2", "the shared volumes are served from {servers:?}");
    let in_sync = rig.field("default", "replicatedvolumes", ".items[*].status.inSync[*]")?;
    ensure!(in_sync.split(' ').count() == 3, "expected three replicas in sync, found {in_sync:?}");
    Ok(format_table("Over NFS", TARGETS, &rates))
}

fn start_servers(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let packages: Vec<&str> = PACKAGES.split_whitespace().collect();
    let tree = debian::unpack(&cache, "nfs-server", &packages)?;
    let mut image = content::busybox_and_libraries(&cache, &tree)?;
    image.name = "library/nfs-server";
    for path in ["usr/sbin/exportfs", "usr/sbin/rpc.mountd", "usr/sbin/rpc.nfsd", "etc/netconfig"] {
        image = image.with(path, &tree.join(path))?;
    }
    rig.cluster.registry().context("the rig has no registry")?.push(&image)?;
    rig.apply(&claim("export", "local", "256Mi", ""))?;
    rig.apply(include_str!("debian_server.yaml"))?;
    for class in &TARGETS[1..] {
        rig.apply(&claim(class, class, "256Mi", "").replace("ReadWriteOnce", "ReadWriteMany"))?;
    }
    // The machine of a claim's first pod becomes its server.
    rig.apply(&pod("first", &TARGETS[1..], &select_machine(1)))?;
    rig.wait_for_pods("default", &["debian", "first"])
}

fn start_client(rig: &mut Rig) -> anyhow::Result<()> {
    push_fio(rig)?;
    let server = rig.field("default", "pod/debian", ".status.podIP")?;
    let volumes = TARGETS.map(|name| match name {
        "debian" => json!({"name": name, "nfs": {"server": server, "path": "/"}}),
        _ => json!({"name": name, "persistentVolumeClaim": {"claimName": name}}),
    });
    let mounts = TARGETS.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    let container = json!({"name": "fio", "image": "fio", "command": ["sleep", "1000000"], "volumeMounts": mounts});
    let client = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "fio"},
        "spec": {"nodeName": "n1", "volumes": volumes, "containers": [container]},
    });
    rig.apply(&client.to_string())?;
    rig.wait_for_pods("default", &["fio"])
}
