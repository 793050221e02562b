//! The `node` executable. Its first argument selects the daemon, maintenance mode, or one of the daemon's child processes: the CEL
//! evaluator and the gateway proxy.

use std::process::ExitCode;

use podium_node::Mode;

fn main() -> ExitCode {
    podium_init::stderr::abort_on_panic();
    podium_types::panic_containment::install(podium_node_common::quarantine::log);
    match std::env::args().nth(1).as_deref() {
        Some(podium_cel::ROLE) => podium_cel::serve(),
        Some(podium_gateway::process::ROLE) => podium_node_network::gateway::process::serve(),
        Some("maintenance") => podium_node::run(Mode::Maintenance),
        Some(_) | None => podium_node::run(Mode::Node),
    }
}
