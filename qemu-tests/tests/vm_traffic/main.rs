//! How traffic comes in, and who reaches whom, on two machines with the shipped image. What takes more machines or more time is told by
//! the stories of `examples/traffic`.

mod balancer;
mod families;
mod filter;
mod gateway;
mod services;

use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, blank};

#[test]
fn traffic_goes_where_it_should() -> anyhow::Result<()> {
    let mut options = blank("vm-traffic")?;
    (options.machines, options.wiring.ipv6) = (2, true);
    let mut rig = Rig::boot(&options)?;
    rig.apply(&CLIENT.replace("spec:", "spec:\n  nodeName: n1"))?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    // The first gives the cluster IPv6, which the others use.
    rig.run_chosen(&[
        families::SCENARIOS,
        services::SCENARIOS,
        filter::SCENARIOS,
        balancer::SCENARIOS,
        gateway::SCENARIOS,
    ])
}
