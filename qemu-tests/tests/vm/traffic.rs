//! Two-node tests of dual stack, Services, NetworkPolicies, load balancers and the gateway. `make suite ONLY=traffic` has the longer tests.

mod acme;
mod dual_stack;
mod gateway;
mod load_balancer;
mod network_policy;
mod services;

use std::sync::atomic::Ordering;

use podium_qemu_tests::scenario::{Rig, Scenario, client_on, native_options};

/// The QEMU smoke test: Services over WireGuard, with the image's kernel modules. It replaces the pod `client`.
pub(crate) const SMOKE: [Scenario; 1] = [("Services work on the shipped kernel", |rig| {
    rig.kubectl.run(&["delete", "pod/client", "--now"])?;
    rig.apply(&client_on("client", "n1"))?;
    rig.wait_for_pods("default", &["client"])?;
    rig.run(services::SCENARIOS)?;
    rig.until("the SCTP module", |rig| rig.exec(&["grep", "^sctp ", "/proc/modules"]).map(Some))
        .map(drop)
})];

mod native {
    use super::*;

    #[test]
    fn services_policies_and_gateway_route_traffic() -> anyhow::Result<()> {
        let mut options = native_options("native-traffic", 2)?;
        options.topology.ipv6 = true;
        let mut rig = Rig::boot(&options)?;
        rig.cluster.set_source_check(true)?;
        rig.apply(&client_on("client", "n1"))?;
        rig.wait_for_pods("default", &["client"])?;
        // The first scenario enables IPv6, which the others use.
        rig.run_chosen(&[
            dual_stack::SCENARIOS,
            services::SCENARIOS,
            network_policy::SCENARIOS,
            load_balancer::SCENARIOS,
            gateway::SCENARIOS,
            acme::SCENARIOS,
        ])?;
        let foreign = rig.cluster.switch().counters().foreign.load(Ordering::Relaxed);
        anyhow::ensure!(
            foreign == 0,
            "{foreign} packets left a machine with a foreign source address"
        );
        Ok(())
    }
}
