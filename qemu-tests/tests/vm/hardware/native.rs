//! `machine.network.offloads`, compared with the kernel's answer to the single-feature requests of linux/ethtool.h.

use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::{ClusterOptions, Provider, debian};
use podium_qemu_tests::scenario::{Rig, native_options};

/// Prints those of TSO, GSO and transmit checksums that are active on an interface.
const LIST_ACTIVE: &str = "
import array, fcntl, socket, struct, sys
for name, command in [('tso', 0x1e), ('gso', 0x23), ('tx', 0x16)]:
    value = array.array('I', [command, 0])
    fcntl.ioctl(socket.socket(), 0x8946, struct.pack('16sP16x', sys.argv[1].encode(), value.buffer_info()[0]))
    if value[1]:
        print(name, end=' ')
";
/// Adds a veth with the alias that makes it a NIC of a native machine.
const ADD_NIC: &str =
    "ip link add late0 type veth peer name late0-peer; ip link set late0 alias podium-nic up";

fn run_in_machine_network(rig: &mut Rig, arguments: &[&str]) -> anyhow::Result<String> {
    let init = rig.cluster.machine(0).process_id().context("the machine is off")?;
    let mut command = Command::new("nsenter");
    command.args(["--target", &init.to_string(), "--net"]).args(arguments);
    Ok(String::from_utf8(debian::run(command)?)?)
}

fn wait_for_offloads(rig: &mut Rig, link: &str, expected: &str) -> anyhow::Result<()> {
    rig.until("the offloads", |rig| {
        let active = run_in_machine_network(rig, &["python3", "-c", LIST_ACTIVE, link])?;
        ensure!(active.trim() == expected, "{link} has {active:?}, expected {expected:?}");
        Ok(Some(()))
    })
}

#[test]
fn offloads_follow_the_config_on_present_and_later_nics() -> anyhow::Result<()> {
    let options = native_options("native-offloads", 1)?;
    let mut rig =
        Rig::boot(&ClusterOptions { provider: Provider::Native, registry: false, ..options })?;
    wait_for_offloads(&mut rig, "eth0", "tso gso tx")?;
    let rules = "[{disable: [tso]}, {match: {name: 'late*'}, disable: [gso, tx]}]";
    rig.apply_config(0, &format!("machine: {{network: {{dhcp: true, offloads: {rules}}}}}"), &[])?;
    wait_for_offloads(&mut rig, "eth0", "gso tx")?;
    run_in_machine_network(&mut rig, &["sh", "-ec", ADD_NIC])?;
    wait_for_offloads(&mut rig, "late0", "")?;
    rig.apply_config(0, "", &[])?;
    wait_for_offloads(&mut rig, "eth0", "tso gso tx")?;
    wait_for_offloads(&mut rig, "late0", "tso gso tx")
}
