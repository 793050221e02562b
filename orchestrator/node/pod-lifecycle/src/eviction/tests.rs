//! Tests of eviction ranking, timing and messages.

use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{Disk, DiskUsage, Evictions, PodDiskUsage, is_limited};

const MIB: u64 = 1 << 20;

fn pod(uid: &str, spec: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": uid, "uid": uid}, "spec": spec}))
        .expect("a pod")
}

/// A pod of one container with this priority and storage request.
fn plain(uid: &str, priority: i32, request: &str) -> Pod {
    let resources = json!({"requests": {"ephemeral-storage": request}});
    let containers = json!([{"name": "c", "resources": resources}]);
    pod(uid, json!({"priority": priority, "containers": containers}))
}

fn wrote(bytes: u64) -> DiskUsage {
    DiskUsage { containers: [("c".to_owned(), bytes)].into(), ..DiskUsage::default() }
}

fn disk(free_percent: u64) -> Disk {
    Disk { bytes: 1000 * MIB, free_bytes: free_percent * 10 * MIB, files: 1000, free_files: 900 }
}

fn decide(
    evictions: &mut Evictions,
    at: u64,
    disk: Disk,
    pods: &[(&Pod, DiskUsage)],
) -> Vec<String> {
    let residents: Vec<_> = pods.iter().map(|(pod, usage)| PodDiskUsage { pod, usage }).collect();
    let decided = evictions.decide(Duration::from_secs(at), disk, &residents);
    assert!(decided.iter().all(|eviction| eviction.verdict.reason == "Evicted"));
    decided.into_iter().map(|it| format!("{}: {}", it.uid, it.verdict.message)).collect()
}

#[test]
fn pod_over_its_limit_is_evicted_without_disk_pressure() {
    let limit = |size: &str| json!({"limits": {"ephemeral-storage": size}});
    let volume = |size: &str| json!([{"name": "v", "emptyDir": {"sizeLimit": size}}]);
    let limited = pod(
        "u",
        json!({"containers": [{"name": "c", "resources": limit("1Gi")}, {"name": "d", "resources": limit("1Gi")}],
            "volumes": volume("10Mi")}),
    );
    assert!(is_limited(&limited) && !is_limited(&plain("u", 0, "1Gi")));
    let mut in_volume = wrote(0);
    in_volume.volumes.insert("v".to_owned(), 11 * MIB);
    let mut as_a_whole = wrote(1000 * MIB);
    as_a_whole.others = 1049 * MIB;
    let cases = [
        (wrote(1024 * MIB), None),
        (in_volume, Some(r#"Usage of EmptyDir volume "v" exceeds the limit "10Mi". "#)),
        (
            as_a_whole,
            Some("Pod ephemeral local storage usage exceeds the total limit of containers 2Gi. "),
        ),
        (
            wrote(1025 * MIB),
            Some(r#"Container c exceeded its local ephemeral storage limit "1Gi". "#),
        ),
    ];
    for (usage, message) in cases {
        let expected: Vec<_> = message.iter().map(|message| format!("u: {message}")).collect();
        assert_eq!(decide(&mut Evictions::default(), 0, disk(50), &[(&limited, usage)]), expected);
    }
}

#[test]
fn eviction_ranks_by_request_excess_then_priority() {
    let modest = plain("modest", 0, "500Mi");
    let important = plain("important", 5, "0");
    let [small, large] = ["small", "large"].map(|uid| plain(uid, 1, "0"));
    let mut pods = vec![
        (&modest, wrote(400 * MIB)),
        (&important, wrote(300 * MIB)),
        (&small, wrote(10 * MIB)),
        (&large, wrote(20 * MIB)),
    ];
    for expected in ["large", "small", "important", "modest"] {
        let evicted = decide(&mut Evictions::default(), 0, disk(9), &pods);
        assert_eq!(evicted.len(), 1);
        assert!(
            evicted.iter().all(|evicted| evicted.starts_with(expected)),
            "{expected}: {evicted:?}"
        );
        pods.retain(|(pod, _)| pod.metadata.uid.as_deref() != Some(expected));
    }
}

#[test]
fn eviction_message_matches_kubelet() {
    let pod = plain("u", 0, "1Mi");
    assert_eq!(
        decide(&mut Evictions::default(), 0, disk(9), &[(&pod, wrote(30 * MIB))]),
        [
            "u: The node was low on resource: ephemeral-storage. Threshold quantity: 100Mi, available: 90Mi. \
          Container c was using 30Mi, request is 1Mi, has larger consumption of ephemeral-storage. "
        ]
    );
    let few = Disk { free_files: 49, ..disk(50) };
    let many = DiskUsage { files: 500, ..wrote(30 * MIB) };
    assert_eq!(
        decide(&mut Evictions::default(), 0, few, &[(&pod, many)]),
        ["u: The node was low on resource: inodes. Threshold quantity: 50, available: 49. "]
    );
}

#[test]
fn pod_with_negligible_usage_is_not_evicted() {
    let pod = plain("u", 0, "0");
    let evicted = decide(&mut Evictions::default(), 0, disk(9), &[(&pod, wrote(9 * MIB))]);
    assert_eq!(evicted, Vec::<String>::new());
}

#[test]
fn next_eviction_waits_for_cleanup_or_timeout() {
    let [first, second] = ["first", "second"].map(|uid| plain(uid, 0, "0"));
    let both = [(&first, wrote(20 * MIB)), (&second, wrote(10 * MIB))];
    let mut evictions = Evictions::default();
    assert_eq!(decide(&mut evictions, 100, disk(9), &both).len(), 1);
    assert_eq!(decide(&mut evictions, 110, disk(9), &both), Vec::<String>::new());
    let mut stuck = evictions.clone();
    assert!(decide(&mut stuck, 131, disk(9), &both).iter().all(|told| told.starts_with("second")));
    assert_eq!(stuck.evicting.len(), 2);
    // The first pod is gone, and the disk is still under pressure.
    assert_eq!(decide(&mut evictions, 111, disk(9), &both[1..]).len(), 1);
}

#[test]
fn disk_pressure_persists_for_the_transition_period() {
    let mut evictions = Evictions::default();
    let is_pressed =
        |evictions: &Evictions, at| evictions.in_transition_period(Duration::from_secs(at));
    decide(&mut evictions, 10, disk(9), &[]);
    assert!(!is_pressed(&evictions, 10), "room that came back by itself is there for pods");
    let pod = plain("u", 0, "0");
    assert_eq!(decide(&mut evictions, 20, disk(9), &[(&pod, wrote(30 * MIB))]).len(), 1);
    decide(&mut evictions, 30, disk(50), &[]);
    assert!(is_pressed(&evictions, 319) && !is_pressed(&evictions, 320));
}

#[test]
fn unmeasurable_pod_is_evicted_first_and_critical_pod_never() {
    let [hiding, large] = ["hiding", "large"].map(|uid| plain(uid, 0, "0"));
    let system = plain("system", 2_000_001_000, "0");
    let hidden = DiskUsage { uncounted: true, ..wrote(0) };
    let pods = [(&system, wrote(900 * MIB)), (&large, wrote(500 * MIB)), (&hiding, hidden)];
    let evicted = decide(&mut Evictions::default(), 0, disk(9), &pods);
    assert!(evicted.iter().all(|evicted| evicted.starts_with("hiding")), "{evicted:?}");
    assert_eq!(decide(&mut Evictions::default(), 0, disk(9), &pods[..1]), Vec::<String>::new());
}
