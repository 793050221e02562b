//! The `node` executable. Its first argument selects the daemon, maintenance mode, or one of the daemon's confined
//! child processes.

use std::process::ExitCode;

use podium_node::Mode;

fn main() -> ExitCode {
    podium_init::stderr::abort_on_panic();
    podium_types::panic_containment::install(podium_node_common::quarantine::log);
    let role = std::env::args().nth(1).unwrap_or_default();
    let result = match role.as_str() {
        podium_dns::process::ROLE => podium_node_network::dns::serve(),
        podium_gateway::process::ROLE => podium_node_network::gateway::process::serve(),
        podium_images::DOWNLOAD_ROLE => podium_images::serve_downloads(),
        podium_images::UNPACK_ROLE => podium_images::serve_unpack(),
        podium_cel::ROLE => return podium_cel::serve(),
        "maintenance" => return podium_node::run(Mode::Maintenance),
        _ => return podium_node::run(Mode::Node),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    podium_init::stderr::write_last_line(&format!(
        "the {role} process failed: {:#}",
        anyhow::Error::from(error)
    ));
    ExitCode::FAILURE
}
