use serde_json::{Value, json};

use super::*;

fn manifest(drivers: &str, record: Value) -> Manifest {
    Manifest {
        version: "0.4.0".parse().expect("a version"),
        drivers: drivers.split_whitespace().map(str::to_owned).collect(),
        record: serde_json::from_value(record).expect("a record"),
        ..Manifest::default()
    }
}

fn usage() -> Usage {
    let modules = json!({"tcp_bbr": "machine.modules", "i915": "the device 0000:00:02.0"});
    Usage {
        protected_route: None,
        shared_claim: None,
        modules: serde_json::from_value(modules).expect("a map"),
        runtimes: [("runsc".to_owned(), "the RuntimeClass gvisor".to_owned())].into(),
    }
}

fn describe(running: Value, next: Value) -> Vec<String> {
    let losses = find(&manifest("", running), &manifest("", next), &usage());
    losses.iter().map(Loss::describe).collect()
}

#[test]
fn warnings_name_each_loss_and_dropped_option() {
    let record = json!({
        "options": ["--hardware=metal", "--microcode=intel"],
        "parameters": ["pcie_aspm=off"],
        "runtimes": ["other", "runsc"],
        "firmware": {"i915": ["i915/guc.bin"], "ice": ["ice.pkg"]},
    });
    let running = manifest("ch341 cp210x dm-crypt tcp_bbr", record);
    let next = manifest("dm_crypt", json!({"options": ["--hardware=metal"]}));
    assert_eq!(
        list_warnings(&running, &next, &usage()),
        [
            "the image lacks module/tcp_bbr (used by machine.modules)",
            "the image lacks firmware/i915 (i915/guc.bin; used by the device 0000:00:02.0)",
            "the image lacks runtime/runsc (used by the RuntimeClass gvisor)",
            "the image lacks parameter/pcie_aspm (pcie_aspm=off; used by the running kernel)",
            "the image lacks, with no known use: module/ch341, module/cp210x",
            "the image lacks, with no known use: firmware/ice (ice.pkg)",
            "the image lacks, with no known use: runtime/other",
            "the image was built without --microcode=intel",
        ]
    );
    assert_eq!(list_warnings(&running, &running, &usage()), [""; 0]);
}

#[test]
fn image_without_a_record_is_compared_by_its_modules() {
    let running = manifest("tcp_bbr", json!({"options": ["--firmware"], "runtimes": ["runsc"]}));
    assert_eq!(
        list_warnings(&running, &manifest("", Value::Null), &usage()),
        [
            "the image lacks module/tcp_bbr (used by machine.modules)",
            "0.4.0 does not record its firmware, runtimes and kernel parameters, so they are not compared; \
             the running image was built with --firmware",
        ]
    );
}

#[test]
fn blacklisted_module_is_lost() {
    let compare = |running: &[&str], next: &[&str]| -> Vec<String> {
        let build = |parameters| manifest("dm-crypt i915", json!({"parameters": parameters}));
        find_modules(&build(running), &build(next), &usage()).iter().map(Loss::describe).collect()
    };
    assert_eq!(
        compare(&[], &["module-blacklist=dm_crypt,i915"]),
        [
            "module/dm_crypt (module-blacklist=dm_crypt,i915)",
            "module/i915 (module-blacklist=dm_crypt,i915; used by the device 0000:00:02.0)",
        ]
    );
    let blacklist = "module_blacklist=i915";
    assert_eq!(compare(&[blacklist], &[blacklist]), [""; 0]);
    // The kernel still loads the modules with each of these.
    for next in [
        &["module_blacklist=i91,dm-crypt"][..],
        &["module_blacklist"],
        &["modprobe.blacklist=i915"],
        &[blacklist, "module_blacklist=nouveau"],
    ] {
        assert_eq!(compare(&[], next), [""; 0], "{next:?}");
    }
}

#[test]
fn long_list_of_unused_modules_is_abbreviated() {
    let drivers: String = (100..400).map(|number| format!("m{number} ")).collect();
    let running = manifest(&(drivers + "tcp_bbr"), json!({}));
    let warnings = list_warnings(&running, &manifest("", json!({})), &usage());
    assert!(warnings[0].contains("tcp_bbr"), "{warnings:?}");
    assert!(warnings[1].ends_with("module/m139 and 260 more"), "{warnings:?}");
}

#[test]
fn firmware_counts_as_used_unless_it_is_replaced() {
    let compare = |running: &[&str], next: &[&str]| {
        describe(json!({"firmware": {"i915": running}}), json!({"firmware": {"i915": next}}))
    };
    let used = "firmware/i915 (a; used by the device 0000:00:02.0)";
    assert_eq!(compare(&["a", "b"], &["b"]), [used]);
    assert_eq!(compare(&["a", "b"], &["a2", "b"]), ["firmware/i915 (a)"]);
    for (running, next) in [(&["a"][..], &["a", "b"][..]), (&[], &["a"]), (&["a"], &[])] {
        assert_eq!(compare(running, next), [""; 0]);
    }
    assert_eq!(
        describe(json!({"firmware": {"i915": []}}), json!({})),
        ["firmware/i915 (used by the device 0000:00:02.0)"]
    );
}

#[test]
fn parameter_with_another_value_is_not_lost() {
    let compare = |running: &[&str], next: &[&str]| {
        describe(json!({"parameters": running}), json!({"parameters": next}))
    };
    assert_eq!(compare(&["a-b=1", "c", "c"], &["a_b=2", "c"]), [""; 0]);
    assert_eq!(
        compare(&["hugepagesz=1G", "hugepagesz=2M"], &["hugepagesz=2M"]),
        ["parameter/hugepagesz (hugepagesz=1G; used by the running kernel)"]
    );
}

#[test]
fn phase_may_fail_if_it_failed_before_or_its_loss_is_accepted() {
    let losses = find(&manifest("tcp_bbr", json!({})), &manifest("", json!({})), &usage());
    let tolerate = |failed: Option<&str>, accepted: &str| {
        let phases = list_tolerated_phases(failed.map(Into::into), &losses, &[accepted.into()]);
        Vec::from_iter(phases).join(" ")
    };
    assert_eq!(tolerate(None, "module/not_lost"), "");
    assert_eq!(tolerate(None, "module/tcp_bbr"), "tuning");
    assert_eq!(tolerate(Some("watchdog"), "phase/late"), "late watchdog");
}

#[test]
fn move_of_the_default_serial_console_is_a_warning() {
    let default = manifest("", json!({}));
    let moved = manifest("", json!({"options": ["--serial-console=ttyS1"]}));
    assert_eq!(
        list_warnings(&default, &moved, &usage()),
        ["the image moves the serial console from the default port to ttyS1"]
    );
    assert_eq!(list_warnings(&moved, &moved, &usage()), [""; 0]);
}
