//! Networking suite, for tests that need more machines or time than `vm::traffic`. `make campaign ONLY=traffic` runs it.

mod dual_stack;
mod gateway;
mod load_balancer;
mod network_policy;
mod services;
mod subnets;

use podium_qemu_tests::suite;

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(
        wanted,
        &[
            subnets::STORIES,
            dual_stack::STORIES,
            services::STORIES,
            network_policy::STORIES,
            load_balancer::STORIES,
            gateway::STORIES,
        ],
    )
}
