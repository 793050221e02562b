//! Clusters form with Debian's DHCP servers, whatever hostnames those assign.
//!
//! A server runs in the cluster's private network namespace, in place of the switch's DHCP server.

use std::collections::BTreeSet;
use std::process::{Child, Command};

use anyhow::{Context as _, ensure};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, native_options};
use podium_switch::MacAddress;
use serde_json::json;

const SUBNET: &str = "10.77.0.0/24";
const ROUTER: &str = "10.77.0.1";
/// Gives the bridge an address, and keeps DHCP requests from the switch.
const PREPARE_BRIDGE: &str = "ip link set lan arp on
ip address add 10.77.0.2/24 dev lan
nft 'add table bridge test; add chain bridge test forward {type filter hook forward priority 0;}'
nft 'add rule bridge test forward udp dport 67 drop'";

/// A running DHCP server, which is stopped on drop.
struct DhcpServer(Child);

impl DhcpServer {
    fn start(rig: &Rig, configure: impl FnOnce(&mut Command)) -> anyhow::Result<Self> {
        let namespace = rig.cluster.bridge_namespace().context("the machines are not native")?;
        let enter = || {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net={}", namespace.display()));
            command
        };
        let mut prepare = enter();
        prepare.args(["sh", "-ec", PREPARE_BRIDGE]);
        debian::run(prepare)?;
        let mut server = enter();
        configure(&mut server);
        Ok(Self(server.spawn()?))
    }
}

impl Drop for DhcpServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn prepare(name: &str, machines: u16) -> anyhow::Result<Rig> {
    Rig::prepare(&ClusterOptions { registry: false, ..native_options(name, machines)? })
}

fn format_mac(machine: u16) -> String {
    MacAddress::of_vm(machine).0.map(|byte| format!("{byte:02x}")).join(":")
}

mod native {
    use super::*;

    #[test]
    fn cluster_forms_with_invalid_and_long_names_from_dnsmasq() -> anyhow::Result<()> {
        let mut rig = prepare("dhcp-dnsmasq", 3)?;
        let long = "node3.europe-west4-a.c.a-project-with-a-long-name-123456.internal";
        let _server = DhcpServer::start(&rig, |command| {
            command.args(["dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--port=0"]);
            command.args(["--no-ping", "--user=root", "--interface=lan", "--pid-file="]);
            command.args(["--leasefile-ro", "--log-facility=-", "--quiet-dhcp"]);
            command.arg("--dhcp-range=10.77.0.0,static,255.255.255.0");
            command.arg(format!("--dhcp-option=option:router,{ROUTER}"));
            for (machine, name) in (0..).zip(["k8s_node1", "NUC-02.Lab", long]) {
                let address = rig.cluster.address(machine);
                command
                    .arg(format!("--dhcp-host={},set:m{machine},{address}", format_mac(machine)));
                // dnsmasq would change the name of a reservation.
                command.arg(format!("--dhcp-option-force=tag:m{machine},12,{name}"));
            }
        })?;
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        let names = rig.ready_nodes()?;
        ensure!(names.iter().eq(["k8s-node1", "node3", "nuc-02.lab"]), "{names:?}");
        Ok(())
    }

    mod long {
        use podium_local_cluster::fault::Fault;

        use super::*;

        #[test]
        fn cluster_forms_and_grows_when_kea_gives_all_machines_one_name() -> anyhow::Result<()> {
            let mut rig = prepare("dhcp-kea", 5)?;
            let directory = tempfile::tempdir()?;
            let reserve = |machine| json!({"hw-address": format_mac(machine), "ip-address": rig.cluster.address(machine)});
            let config = json!({"Dhcp4": {
                "interfaces-config": {"interfaces": ["lan"]},
                "lease-database": {"type": "memfile", "persist": false},
                "subnet4": [{
                    "id": 1, "subnet": SUBNET, "reservations": (0..5).map(reserve).collect::<Vec<_>>(),
                    "option-data": [
                        {"name": "routers", "data": ROUTER},
                        {"name": "host-name", "data": "Node", "always-send": true},
                    ],
                }],
                "loggers": [{"name": "kea-dhcp4", "severity": "WARN", "output_options": [{"output": "stderr"}]}],
            }});
            let file = directory.path().join("kea.json");
            std::fs::write(&file, config.to_string())?;
            let _server = DhcpServer::start(&rig, |command| {
                command.args(["kea-dhcp4", "-c"]).arg(&file);
                command.env("KEA_PIDFILE_DIR", directory.path());
                command.env("KEA_LOCKFILE_DIR", directory.path());
            })?;
            // The last machine finds the name in use by a member.
            for machines in [0..3, 3..4, 4..5] {
                for machine in machines {
                    rig.cluster.inject(&Fault::PowerOn(machine))?;
                }
                rig.wait_ready()?;
            }
            let names = rig.ready_nodes()?;
            ensure!(
                names.len() == 5 && names.iter().all(|name| name.starts_with("node")),
                "{names:?}"
            );

            rig.cut_all_power()?;
            rig.cluster.power_on()?;
            for machine in 0..5 {
                rig.wait_for_line(machine, &["node node", " is ready"])?;
            }
            let machines = rig.list("/apis/podium.dev/v1/machines")?;
            let kept: BTreeSet<&str> = machines
                .iter()
                .filter_map(|machine| machine["metadata"]["name"].as_str())
                .collect();
            ensure!(
                kept.iter().copied().eq(names.iter().map(String::as_str)),
                "{kept:?} after a power cut, but {names:?} before"
            );
            Ok(())
        }
    }
}
