//! Traffic, where it takes more machines or more time than `vm::traffic` has. `make campaign ONLY=traffic` runs it.

mod balancer;
mod families;
mod filter;
mod gateway;
mod services;
mod subnets;

use podium_qemu_tests::story;

fn main() -> anyhow::Result<()> {
    story::tell(&[
        subnets::STORIES,
        families::STORIES,
        services::STORIES,
        filter::STORIES,
        balancer::STORIES,
        gateway::STORIES,
    ])
}
