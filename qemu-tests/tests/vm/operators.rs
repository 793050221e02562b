//! Tests of the conventions that operators rely on, with a stand-in for a replicated database.

use anyhow::ensure;
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine};
use podium_qemu_tests::scenario::{Quote, Rig, refused};

use crate::restore::Desk;

const DEFINITIONS: &str = "
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: clusters.example.org},
 spec: {group: example.org, scope: Namespaced, names: {plural: clusters, kind: Cluster}, versions: [{name: v1,
   served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
const DATABASE: &str = "
{apiVersion: example.org/v1, kind: Cluster, metadata: {name: db}, status: {phase: Serving}}
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {clusterIP: None, selector: {app: db}, ports: [{port: 80}]}}";

fn apply_in(rig: &mut Rig, namespace: &str, manifests: &str) -> anyhow::Result<()> {
    let arguments = ["apply", "-n", namespace, "-f", "-"];
    rig.until("the objects", |rig| rig.kubectl.feed(&arguments, manifests).map(|_| Some(())))
}

/// Starts a member on each of the first two machines. Each logs the other's last synced number plus one, so the ends of
/// their logs differ by at most one at any instant. Nothing creates a deleted member again.
pub(crate) fn start_database(rig: &mut Rig, classes: [&str; 2]) -> anyhow::Result<()> {
    rig.apply(DEFINITIONS)?;
    apply_in(rig, "shop", DATABASE)?;
    let uid = rig.field("shop", "clusters.example.org/db", ".metadata.uid")?;
    let owner = format!(
        "ownerReferences: [{{apiVersion: example.org/v1, kind: Cluster, name: db, controller: true, uid: {uid}}}]"
    );
    for (machine, name, peer) in [(0, "db-1", "db-2"), (1, "db-2", "db-1")] {
        let script = format!(
            "echo 0 >/tmp/n; httpd -p 80 -h /tmp; while usleep 10000; do n=$(timeout 1 wget -qO- {peer}.db/n) || continue; \
             echo $((n + 1)) >>/data/log; sync /data/log /data; echo $((n + 1)) >/tmp/new; mv /tmp/new /tmp/n; done 2>/dev/null"
        );
        let placement = select_machine(machine);
        let member = format!(
            "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: db}}, {owner}}}, spec: {{{placement}
              hostname: {name}, subdomain: db, terminationGracePeriodSeconds: 1,
              volumes: [{{name: data, persistentVolumeClaim: {{claimName: {name}}}}}, {{name: tmp, emptyDir: {{}}}}],
              containers: [{{name: db, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, '{script}'],
                volumeMounts: [{{name: data, mountPath: /data}}, {{name: tmp, mountPath: /tmp}}]}}]}}}}"
        );
        let data = claim(name, classes[usize::from(machine)], "32Mi", "")
            .replace("metadata: {", &format!("metadata: {{{owner}, "));
        apply_in(rig, "shop", &(data + &member))?;
    }
    wait_for_number(rig, 20)
}

fn wait_for_number(rig: &mut Rig, least: u64) -> anyhow::Result<()> {
    rig.until("the members to replicate", |rig| {
        let last: u64 = rig.strict_shell("shop", "db-1", "cat /tmp/n")?.trim().parse()?;
        Ok((last >= least).then_some(()))
    })
}

/// Starts a pod with the name of a claim, and returns the last number of the claim's log.
fn read_last(rig: &mut Rig, namespace: &str, claim: &str, placement: &str) -> anyhow::Result<u64> {
    apply_in(rig, namespace, &pod(claim, &[claim], placement))?;
    rig.wait_for_pods(namespace, &[claim])?;
    Ok(rig.strict_shell(namespace, claim, &format!("tail -n 1 /{claim}/log"))?.trim().parse()?)
}

fn list_claims(rig: &Rig, namespace: &str) -> anyhow::Result<String> {
    rig.kubectl_in(namespace, &["get", "pvc", "-o=jsonpath={.items[*].metadata.name}"])
}

fn copy_has_one_instant_and_cannot_reach_its_original(
    rig: &mut Rig,
    desk: &Desk,
) -> anyhow::Result<()> {
    let diagnosis = rig.podium(&["why", "cluster/db", "-n", "shop"])?;
    ensure!(diagnosis.contains("Serving"), "{diagnosis}");
    desk.run("backup save night")?;
    let output = desk.run("backup restore night namespace/shop --as copy --yes")?;
    ensure!(!output.contains("one instant"), "{output}");
    let ends = [read_last(rig, "copy", "db-1", "")?, read_last(rig, "copy", "db-2", "")?];
    ensure!(ends[0] >= 20 && ends[0].abs_diff(ends[1]) <= 1, "the logs end at {ends:?}");

    let address = rig.field("shop", "pod/db-1", ".status.podIP")?;
    let connect =
        |rig: &Rig| rig.strict_shell("copy", "db-2", &format!("timeout 2 wget -qO- {address}/n"));
    ensure!(connect(rig).is_err(), "the copy has reached its original");
    let advice = Quote(
        "To let the copy reach its original: `kubectl delete networkpolicy {name} -n {namespace}`",
    )
    .find_in(&output)?;
    rig.follow(&advice)?;
    rig.until("the connection", |rig| connect(rig).map(|_| Some(())))
}

fn clones_follow_their_pods_to_another_machine(rig: &mut Rig) -> anyhow::Result<()> {
    let snapshot =
        "{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: noon},
        spec: {source: {persistentVolumeClaimName: db-1}}}";
    apply_in(rig, "shop", snapshot)?;
    for (name, source) in [
        ("from-snapshot", "apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: noon"),
        ("from-claim", "kind: PersistentVolumeClaim, name: db-1"),
    ] {
        let placement = select_machine(1);
        let clone = claim(name, "local", "32Mi", &format!("dataSource: {{{source}}},"));
        apply_in(rig, "shop", &(clone + &pod(name, &[name], &placement)))?;
        assert!(read_last(rig, "shop", name, &placement)? >= 20);
    }
    rig.until("the temporary snapshots to be deleted", |rig| {
        let names = rig.kubectl.run(&["get", "allotments", "-o=name"])?;
        Ok((!names.contains("/copy-") && !names.contains("/source-")).then_some(()))
    })
}

fn pod_volumes_are_in_the_kubelet_directory(rig: &mut Rig) -> anyhow::Result<()> {
    let agent = "{apiVersion: v1, kind: Pod, metadata: {name: agent}, spec: {nodeName: n1, terminationGracePeriodSeconds: 1,
        volumes: [{name: pods, hostPath: {path: /var/lib/kubelet/pods}}],
        containers: [{name: agent, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000'],
          volumeMounts: [{name: pods, mountPath: /pods, mountPropagation: HostToContainer}]}]}}";
    apply_in(rig, "default", agent)?;
    rig.wait_for_pods("default", &["agent"])?;
    let uid = rig.field("shop", "pod/db-1", ".metadata.uid")?;
    let files = "kubernetes.io~empty-dir/tmp/n kubernetes.io~projected/*/token kubernetes.io~csi/*/mount/log";
    rig.strict_shell("default", "agent", &format!("cd /pods/{uid}/volumes; ls {files}"))?;
    rig.kubectl_in("shop", &["delete", "pod/db-1"])?;
    rig.until("the directory to be removed", |rig| {
        rig.strict_shell("default", "agent", &format!("test ! -e /pods/{uid}")).map(|_| Some(()))
    })
}

/// The first member's volume stays on its machine, and its pod does not run.
fn members_that_exclude_each_other_do_not_get_one_machine(
    rig: &mut Rig,
    desk: &Desk,
) -> anyhow::Result<()> {
    let set = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: pair}, spec: {replicas: 2, selector: {matchLabels: {app: pair}},
        volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}],
        template: {metadata: {labels: {app: pair}}, spec: {terminationGracePeriodSeconds: 0,
          affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
            [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: pair}}}]}},
          containers: [{name: idle, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}]}}}}";
    apply_in(rig, "default", set)?;
    rig.kubectl.run(&["rollout", "status", "statefulset/pair", "--timeout=2m"])?;
    desk.run("backup save pair")?;
    rig.kubectl.run(&["delete", "statefulset/pair", "--cascade=foreground"])?;
    rig.kubectl.run(&["cordon", "n2"])?;
    refused(desk.run("backup restore pair statefulset/pair --replace --dry-run"), "anti-affinity")?;
    rig.kubectl.run(&["uncordon", "n2"])?;
    desk.run("backup restore pair statefulset/pair --replace --dry-run").map(drop)
}

fn one_member_is_restored_alone(rig: &mut Rig, desk: &Desk) -> anyhow::Result<()> {
    let plan = desk.run("backup restore night pvc/db-2 -n shop --replace --dry-run")?;
    ensure!(plan.contains("db-2 goes back to the time of the backup, and db-1 does not"), "{plan}");
    let in_place =
        desk.run("backup restore night namespace/shop --only-member shop/db-2 --replace --yes");
    refused(in_place, "the claim db-1 of another member still exists")?;
    desk.run("backup restore night namespace/shop --as single --only-member shop/db-2 --yes")?;
    assert_eq!(list_claims(rig, "single")?, "db-2");
    let last = read_last(rig, "single", "db-2", "")?;

    for machine in rig.cluster.machines() {
        machine.cut_power()?;
        machine.blank_disk()?;
    }
    rig.cluster.power_on()?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    desk.run("backup restore night --only-member shop/db-2")?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    assert_eq!(list_claims(rig, "shop")?, "db-2");
    rig.wait_for_pods("shop", &["db-2"])?;
    assert_eq!(rig.strict_shell("shop", "db-2", "tail -n 1 /data/log")?.trim(), last.to_string());
    assert_eq!(rig.kubectl.run(&["get", "pv,allotments", "-o=name"])?.lines().count(), 2);
    Ok(())
}

mod long {
    use podium_qemu_tests::scenario::blank;
    use podium_qemu_tests::scenario::volumes::tune_for_storage;

    use super::*;

    /// Only these machines hold writes with the device mapper.
    #[test]
    fn local_and_replicated_members_are_captured_together_and_cloned() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&tune_for_storage(blank("operators-vm")?.with_workers(1)))?;
        let desk = &Desk::new(rig)?;
        start_database(rig, ["replicated", "local"])?;
        copy_has_one_instant_and_cannot_reach_its_original(rig, desk)?;
        clones_follow_their_pods_to_another_machine(rig)?;
        pod_volumes_are_in_the_kubelet_directory(rig)
    }
}

mod native {
    use podium_qemu_tests::scenario::native_options;

    use super::*;

    #[test]
    fn members_of_a_custom_object_are_one_workload() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("operators", 2)?.with_workers(1))?;
        let desk = &Desk::new(rig)?;
        start_database(rig, ["local"; 2])?;
        copy_has_one_instant_and_cannot_reach_its_original(rig, desk)?;
        clones_follow_their_pods_to_another_machine(rig)?;
        pod_volumes_are_in_the_kubelet_directory(rig)?;
        members_that_exclude_each_other_do_not_get_one_machine(rig, desk)?;
        one_member_is_restored_alone(rig, desk)
    }
}
