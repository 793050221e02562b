//! Hardware that is added to a machine: devices for unprivileged pods, the links of disks, and another NIC.
//!
//! The test builds an image with the full kernel, which has the drivers for USB and DRM.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{FIND_NODE, Rig, WAIT_TIMEOUT, blank, podium, project, refused};
use serde_json::{Value, json};

/// It enforces the `restricted` profile.
const NAMESPACE: &str = "devices";
/// QEMU's `usb-serial` is an FT232, and its `virtio-gpu-pci` has this ID.
const DEVICES: &str = "
  devices:
  - {name: example.com/serial, selectors: [{usb: 0403:6001, serial: A1}], containerPath: /dev/stick}
  - {name: example.com/gpu, selectors: [{pci: 1af4:1050}], shares: 2}";
const RENDER_NODE: &str = "/dev/dri/renderD128";

fn build_pod(name: &str, limits: Value) -> Value {
    let security = json!({
        "runAsNonRoot": true, "runAsUser": 1000, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    let container = json!({
        "name": "main", "image": "busybox", "command": ["sleep", "1000000"],
        "securityContext": security, "resources": {"limits": limits},
    });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]},
    })
}

fn start_pod(rig: &Rig, name: &str, limits: Value) -> anyhow::Result<()> {
    rig.apply(&build_pod(name, limits).to_string())?;
    rig.wait_for_pods(NAMESPACE, &[name])
}

fn wait_for_field(rig: &mut Rig, object: &str, path: &str, text: &str) -> anyhow::Result<()> {
    rig.until(text, |rig| {
        let found = rig.field(NAMESPACE, object, path)?;
        ensure!(found.contains(text), "{object} has {found}");
        Ok(Some(()))
    })
}

fn wait_for_allocatable(rig: &mut Rig, resource: &str, count: &str) -> anyhow::Result<()> {
    let path = format!(".status.allocatable.example\\.com/{resource}");
    wait_for_field(rig, "node/n1", &path, count)
}

fn wait_for_script(rig: &mut Rig, pod: &str, script: &str) -> anyhow::Result<()> {
    rig.until(script, |rig| rig.shell(NAMESPACE, pod, script).map(|_| Some(())))
}

/// Plugs in a serial adapter with this serial number. Its other end echoes each line after that number.
fn plug_serial(rig: &mut Rig, serial: &'static str, port: u8) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("serial");
    let listener = UnixListener::bind(&socket)?;
    let backend = format!("{serial}-{}", getrandom::u32()?);
    let address = json!({"type": "unix", "data": {"path": socket}});
    let options = json!({"type": "socket", "data": {"addr": address, "server": false}});
    let machine = rig.cluster.machine(0);
    machine.run_qmp("chardev-add", json!({"id": backend, "backend": options}))?;
    let (stream, _) = listener.accept()?;
    std::thread::spawn(move || {
        for line in BufReader::new(&stream).lines() {
            (&stream).write_all(format!("{serial} {}\n", line?).as_bytes())?;
        }
        std::io::Result::Ok(())
    });
    let device = json!({
        "driver": "usb-serial", "id": serial, "serial": serial, "chardev": backend, "port": port.to_string(),
    });
    machine.run_qmp("device_add", device)
}

fn unplug_serial(rig: &mut Rig) -> anyhow::Result<()> {
    rig.cluster.machine(0).run_qmp("device_del", json!({"id": "A1"}))?;
    wait_for_allocatable(rig, "serial", "0")?;
    wait_for_script(rig, "serial", "test ! -e /dev/stick")
}

fn exchange_bytes(rig: &mut Rig) -> anyhow::Result<()> {
    wait_for_script(rig, "serial", "test -c /dev/stick")?;
    let seconds = WAIT_TIMEOUT.as_secs();
    let script = format!(
        "exec 3<>/dev/stick; stty raw -echo <&3; echo ping >&3; read -t {seconds} reply <&3; echo $reply"
    );
    let reply = rig.strict_shell(NAMESPACE, "serial", &script)?;
    ensure!(reply == "A1 ping", "{reply:?}");
    Ok(())
}

/// Builds the `machine` section, with the address that the machine had from DHCP as a static one.
fn build_section(rig: &Rig) -> anyhow::Result<String> {
    let address = rig.cluster.address(0);
    let links = rig.podium(&["machine", "get", "n1", "links"])?;
    let cidr = links.split([' ', ',', '\n']).find(|word| word.starts_with(&format!("{address}/")));
    let cidr = cidr.with_context(|| format!("no link has {address}: {links}"))?;
    let routes = rig.podium(&["machine", "get", "n1", "routes"])?;
    let default = routes.lines().find(|line| line.starts_with("0.0.0.0/0"));
    let gateway = default.and_then(|line| line.split_whitespace().nth(1));
    let gateway = gateway.with_context(|| format!("no default route: {routes}"))?;
    let network = format!("{{address: {cidr}, gateway: {gateway}, nameservers: [{gateway}]}}");
    Ok(format!("machine:\n  network: {network}{DEVICES}"))
}

fn configure(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["create", "namespace", NAMESPACE])?;
    let label = "pod-security.kubernetes.io/enforce=restricted";
    rig.kubectl.run(&["label", "namespace", NAMESPACE, label])?;
    rig.apply_config(0, &build_section(rig)?, &["--timeout", "300"])?;
    wait_for_allocatable(rig, "gpu", "2")?;
    wait_for_allocatable(rig, "serial", "0")
}

fn check_serial(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&build_pod("serial", json!({"example.com/serial": 1})).to_string())?;
    wait_for_field(rig, "pod/serial", ".status.conditions", "Insufficient example.com/serial")?;
    plug_serial(rig, "A1", 1)?;
    rig.wait_for_pods(NAMESPACE, &["serial"])?;
    exchange_bytes(rig)?;
    let table = rig.podium(&["machine", "get", "n1", "devices"])?;
    let words = ["0403:6001", "A1", "example.com/serial", "/dev/ttyUSB0"];
    ensure!(table.lines().any(|line| words.iter().all(|word| line.contains(word))), "{table}");
    ensure!(table.contains(RENDER_NODE) && !table.contains("/dev/bsg"), "{table}");
    Ok(())
}

/// Another adapter takes the minor number of the first, which then returns in the same port and in another.
fn check_replugging(rig: &mut Rig) -> anyhow::Result<()> {
    unplug_serial(rig)?;
    plug_serial(rig, "B2", 2)?;
    rig.until("the other adapter", |rig| {
        Ok(rig.podium(&["machine", "get", "n1", "devices"])?.contains("/dev/ttyUSB0").then_some(()))
    })?;
    plug_serial(rig, "A1", 1)?;
    exchange_bytes(rig)?;
    unplug_serial(rig)?;
    plug_serial(rig, "A1", 3)?;
    exchange_bytes(rig)?;
    let restarts = rig.field(NAMESPACE, "pod/serial", "..restartCount")?;
    ensure!(restarts == "0", "{restarts} restarts");
    Ok(())
}

/// While `node` is stopped, another adapter takes the minor number of the pod's. Afterwards, the adapters are as before.
fn check_revocation(rig: &mut Rig) -> anyhow::Result<()> {
    let script = format!(
        "node=$({FIND_NODE}) && ls /proc/[0-9]*/root/dev/stick && kill -STOP $node || exit 1
         until grep -qsx C3 /sys/class/tty/ttyUSB1/device/../../serial; do usleep 10000; done
         ls /proc/[0-9]*/root/dev/stick || echo revoked
         kill -CONT $node"
    );
    let container = json!({
        "name": "main", "image": "busybox", "command": ["sh", "-c", script], "securityContext": {"privileged": true},
    });
    let spec = json!({"hostPID": true, "restartPolicy": "Never", "containers": [container]});
    rig.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "stop"}, "spec": spec})
            .to_string(),
    )?;
    rig.until("node to stop", |rig| {
        Ok(rig.kubectl.run(&["get", "--raw=/livez", "--request-timeout=10s"]).err())
    })?;
    rig.cluster.machine(0).run_qmp("device_del", json!({"id": "A1"}))?;
    plug_serial(rig, "C3", 3)?;
    rig.until("the revocation", |rig| {
        let log = rig.kubectl.run(&["logs", "stop"])?;
        ensure!(log.contains("revoked"), "{log}");
        Ok(Some(()))
    })?;
    rig.cluster.machine(0).run_qmp("device_del", json!({"id": "C3"}))?;
    plug_serial(rig, "A1", 3)?;
    exchange_bytes(rig)
}

fn check_sharing(rig: &mut Rig) -> anyhow::Result<()> {
    start_pod(rig, "first", json!({"example.com/gpu": 1}))?;
    start_pod(rig, "second", json!({"example.com/gpu": 1}))?;
    let hold = format!("exec 3<>{RENDER_NODE}; sleep 1000000 >/dev/null 2>&1 &");
    for pod in ["first", "second"] {
        rig.strict_shell(NAMESPACE, pod, &hold)?;
    }
    for pod in ["first", "second"] {
        rig.strict_shell(NAMESPACE, pod, &format!("ls -l /proc/*/fd/ | grep {RENDER_NODE}"))?;
    }
    rig.apply(&build_pod("third", json!({"example.com/gpu": 1})).to_string())?;
    wait_for_field(rig, "pod/third", ".status.conditions", "Insufficient example.com/gpu")
}

/// The pod `root` sees the machine's nodes and owns them, so only the cgroup's filter is in its way.
fn check_isolation(rig: &mut Rig) -> anyhow::Result<()> {
    start_pod(rig, "other", json!({}))?;
    let mut pod = build_pod("root", json!({}));
    pod["metadata"]["namespace"] = json!("default");
    pod["spec"]["volumes"] = json!([{"name": "dev", "hostPath": {"path": "/dev"}}]);
    pod["spec"]["containers"][0]["securityContext"] = json!({});
    pod["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "dev", "mountPath": "/host/dev"}]);
    rig.apply(&pod.to_string())?;
    rig.wait_for_pods("default", &["root"])?;
    for path in ["/dev/ttyUSB1", RENDER_NODE] {
        refused(rig.shell(NAMESPACE, "other", &format!("head -c 0 {path}")), "No such file")?;
        refused(rig.shell("default", "root", &format!("head -c 0 /host{path}")), "not permitted")?;
    }
    Ok(())
}

fn check_disks(rig: &mut Rig) -> anyhow::Result<()> {
    rig.strict_shell("default", "root", "ln -s ../../sda /host/dev/disk/by-id/google-data")?;
    let machine = rig.cluster.machine(0);
    let drive =
        json!({"driver": "null-co", "node-name": "stick", "size": 1 << 20, "read-zeroes": true});
    machine.run_qmp("blockdev-add", drive)?;
    machine.run_qmp(
        "device_add",
        json!({"driver": "usb-storage", "drive": "stick", "serial": "S1", "port": "4"}),
    )?;
    let names = ["ata-QEMU_HARDDISK_disk0", "usb-QEMU_QEMU_HARDDISK_S1-0:0", "google-data"];
    rig.until("the links", |rig| {
        let links = rig.shell("default", "root", "ls /host/dev/disk/by-id")?;
        ensure!(names.iter().all(|name| links.lines().any(|link| link == *name)), "{links}");
        Ok(Some(()))
    })?;
    let section = build_section(rig)?.replace("0403:6001, serial: A1", "46f4:0001");
    refused(rig.apply_config(0, &section, &["--dry-run"]), "belongs to a disk").map(drop)
}

/// The hypervisor offers the static address too, so the machine assigns it before STATE is mounted.
fn check_added_nic(rig: &mut Rig) -> anyhow::Result<()> {
    let config = rig.config_with(&build_section(rig)?)?;
    std::fs::copy(config, rig.cluster.layout().machine_config())?;
    let machine = rig.cluster.machine(0);
    ensure!(machine.shut_down(WAIT_TIMEOUT)?, "the machine did not power off");
    (machine.hardware.nics, machine.hardware.connected_nic) = (2, 2);
    machine.power_on()?;
    rig.wait_for_line(0, &["fixed addresses"])?;
    rig.wait_ready()?;
    let links = rig.podium(&["machine", "get", "n1", "links"])?;
    let address = format!("{}/", rig.cluster.address(0));
    let holders: Vec<&str> = links.lines().filter(|line| line.contains(&address)).collect();
    ensure!(matches!(holders[..], [line] if line.starts_with("eth1 ")), "{links}");
    plug_serial(rig, "A1", 2)?;
    exchange_bytes(rig)
}

#[test]
fn added_hardware_reaches_only_the_pods_that_request_it() -> anyhow::Result<()> {
    let image = project().join(".podium/devices-image");
    let build = "image build --fast --allow-newer --hardware metal --module ftdi_sio --module virtio-gpu --out";
    let mut arguments: Vec<String> = build.split(' ').map(str::to_owned).collect();
    arguments.push(image.display().to_string());
    podium(&arguments)?;
    let extra_devices = &["qemu-xhci", "virtio-gpu-pci"];
    let board = VirtualHardware { bus: Bus::Sata, extra_devices, ..VirtualHardware::default() };
    Rig::boot(&ClusterOptions { image, hardware: board, ..blank("vm-devices")? })?.run(&[
        ("configured devices become resources", configure),
        ("a restricted pod exchanges bytes with a serial adapter", check_serial),
        ("the running pod follows replugging", check_replugging),
        ("a pod loses an unplugged device without the help of node", check_revocation),
        ("two pods share a render node", check_sharing),
        ("other pods cannot open the devices", check_isolation),
        ("disks have udev's links and are not offered to pods", check_disks),
        ("after a reboot with another NIC, the address and the device stay", check_added_nic),
    ])
}
