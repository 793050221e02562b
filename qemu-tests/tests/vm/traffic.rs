//! How traffic comes in, and who reaches whom, on two machines with the shipped image. What takes more machines or more time is told by
//! the stories of `examples/traffic`.

mod balancer;
mod families;
mod filter;
mod gateway;
mod services;

use podium_qemu_tests::scenario::{Rig, blank, client_on};

#[test]
fn traffic_goes_where_it_should() -> anyhow::Result<()> {
    let mut options = blank("vm-traffic")?;
    (options.machines, options.wiring.ipv6) = (2, true);
    let mut rig = Rig::boot(&options)?;
    rig.apply(&client_on("client", "n1"))?;
    rig.wait_for_pods("default", &["client"])?;
    // The first gives the cluster IPv6, which the others use.
    rig.run_chosen(&[
        families::SCENARIOS,
        services::SCENARIOS,
        filter::SCENARIOS,
        balancer::SCENARIOS,
        gateway::SCENARIOS,
    ])
}
