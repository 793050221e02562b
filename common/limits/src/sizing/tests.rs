//! Tests of the sizing policy, and the generator of its reference page.

use std::{env, fs};

use super::*;

fn machine(mebibytes: usize, cpus: usize) -> MachineSize {
    MachineSize { memory_bytes: mebibytes * MIB, cpus }
}

#[test]
fn no_limit_shrinks_on_a_larger_machine() {
    let sizes = (128..4096).chain([1 << 14, 1 << 20, 1 << 24]);
    let machines: Vec<_> = sizes.map(|mebibytes| machine(mebibytes, 1 + mebibytes / 500)).collect();
    for limit in ALL {
        assert!(machines.iter().map(|machine| limit.on(*machine)).is_sorted(), "{}", limit.name);
    }
}

#[test]
fn two_gibibytes_reach_the_defaults_of_kubernetes() {
    let reported = machine(1850, 1);
    assert_eq!(
        [&API_SEATS, &PODS, &CONNTRACK_ENTRIES].map(|limit| limit.on(reported)),
        [600, 110, 131_072]
    );
    assert_eq!(CONNTRACK_ENTRIES.on(machine(1850, 128)), 4_194_304);
    assert_eq!(EVICTION_THRESHOLD_BYTES.on(machine(2048, 1)), 100 * MIB);
}

#[test]
fn reserve_follows_the_machine_and_its_store() {
    let reserved = |mebibytes| RESERVED_BYTES.on(machine(mebibytes, 1)) / MIB;
    assert_eq!([210, 465, 8192, 1 << 20].map(reserved), [96, 134, 380, 16_636]);
    let for_store =
        |quota: Option<usize>| reserve_for_store(machine(8192, 1), quota.map(|it| it * MIB)) / MIB;
    assert_eq!([None, Some(2048), Some(4096)].map(for_store), [496, 2048, 3968]);
}

#[test]
fn refusal_names_the_limit_and_is_counted() {
    let message = API_REQUEST_BYTES.report().to_string();
    assert_eq!(
        message,
        "the machine's limit api-request-bytes (32 MiB in total, 16 MiB each) is reached"
    );
    assert_eq!(API_REQUEST_BYTES.times_reached(), 1);
}

#[test]
fn documentation_lists_the_limits() {
    const HEADER: &str = "| Limit | 512 MiB, 1 CPU | 2 GiB, 2 CPUs | 8 GiB, 4 CPUs | 64 GiB, 32 CPUs | Share | Meaning |\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/capacity.md");
    let page = fs::read_to_string(path).unwrap();
    let (introduction, _) = page.split_once(HEADER).unwrap();
    let mut expected = format!("{introduction}{HEADER}|---|--:|--:|--:|--:|--:|---|\n");
    for limit in ALL {
        let machines = [machine(512, 1), machine(2048, 2), machine(8192, 4), machine(65_536, 32)];
        let sizes = machines.map(|machine| limit.format(limit.on(machine))).join(" | ");
        let share = match limit.share {
            (1, 1) => "all".to_owned(),
            (numerator, denominator) => format!("{numerator}/{denominator}"),
        };
        expected += &format!("| `{}` | {sizes} | {share} |{} |\n", limit.name, limit.description);
    }
    if env::var_os("PODIUM_UPDATE_SNAPSHOTS").is_some() {
        fs::write(path, &expected).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == expected, "run make update-snapshots");
}
