//! Request handlers for PID 1's control socket.

use podium_init::protocol::{Event, Reply, Request};
use podium_std_ext::format_chain;

use crate::init::Init;
use crate::{boot, configure};

/// Replies to the pending requests of the control connection `token`. A new subscriber also receives the current state.
pub(super) fn serve(init: &mut Init, token: u64) {
    let requests = init.control.as_mut().map(|control| control.serve(token)).unwrap_or_default();
    for request in requests {
        let subscribes = request == Request::Subscribe;
        let reply = handle_request(init, request);
        let Some(control) = &mut init.control else { return };
        control.reply(token, &reply);
        if subscribes {
            control.subscribe(token);
            control.notify(token, &Event::Network(init.network.status.clone()));
            control.notify(token, &Event::Slots(init.boot_slots.status().clone()));
            control.notify(token, &Event::Config(init.config.status().clone()));
        }
    }
}

fn handle_request(init: &mut Init, request: Request) -> Reply {
    match request {
        Request::GetStatus => Reply::Status(Box::new(init.status())),
        Request::GetConfig => Reply::Config(init.config.get().cloned().map(Box::new)),
        Request::Shutdown { kind, reason, grace } => {
            init.shut_down(kind, &reason, grace);
            Reply::Accepted
        }
        Request::ReportNode(report) => {
            boot::retry_tuning(init);
            init.handle_node_report(report);
            Reply::Accepted
        }
        Request::Subscribe => Reply::Accepted,
        Request::BootSlot { version, grace } => acknowledge(init.boot_slot(version, grace)),
        Request::GetConfigText => Reply::Text(init.config.text().unwrap_or_default().to_owned()),
        Request::Configure { text, limit, dry_run } => configure::apply(init, text, limit, dry_run)
            .map_or_else(|error| refuse(&error), Reply::Plan),
        Request::Setup { text, overwrite_disk, dry_run } => {
            configure::setup::set_up(init, text, overwrite_disk.as_deref(), dry_run)
                .map_or_else(|error| refuse(&error), Reply::Plan)
        }
        Request::KeepConfig { digest } => acknowledge(configure::confirm(init, &digest)),
        Request::Unlock { secret, dry_run } => {
            acknowledge(configure::unlock(init, secret, dry_run))
        }
        Request::Reset(wipe) => acknowledge(init.reset(wipe)),
        Request::LoadModule(name) => acknowledge(init.modules.load(&name)),
    }
}

fn acknowledge(result: Result<(), impl std::error::Error>) -> Reply {
    result.map_or_else(|error| refuse(&error), |()| Reply::Accepted)
}

fn refuse(error: &dyn std::error::Error) -> Reply {
    Reply::Refused { reason: format_chain(error) }
}
