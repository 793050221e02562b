//! Supervisor of the console: a status screen on the display and the serial port, and a few commands for a user at the
//! keyboard.
//!
//! The process is `init console` ([`child`]), which has no privileges. PID 1 sends it a [`Screen`] whenever the
//! [`status`] changes, and receives a [`Command`] once a [`dialog`] is complete. It checks each command against what
//! the current screen offers. Each message is one postcard datagram.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use podium_init::protocol::{ShutdownKind, WipeScope};
use podium_std_ext::format_chain;
use serde::{Deserialize, Serialize};

use crate::boot_origin::HandOver;
use crate::configure::{self, setup};
use crate::console::info;
use crate::erase;
use crate::init::{GRACE, Init};
use crate::network::TypedAddress;
use crate::supervisor::{Event, Supervisor};

pub(crate) mod child;
mod dialog;
mod layout;
mod line_editor;
mod status;

/// The argument that selects this role.
pub(crate) const ROLE: &str = "console";
/// Enough for a screen that lists a hundred disks.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The contents of the console. It has no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Screen {
    title: String,
    /// The machine's state, in a few words.
    state: String,
    /// Whether the state lasts until a user acts. A serial console prints such a screen without being asked.
    is_settled: bool,
    /// Paragraphs about the state.
    explanation: Vec<String>,
    /// The complete command that the user runs next on another computer.
    next_command: Option<String>,
    /// Labels and values.
    details: Vec<(String, String)>,
    /// `None` if the keyboard is off.
    menu: Option<Menu>,
    /// The reason why the last command was refused.
    refusal: Option<String>,
}

/// The commands that are possible now, other than a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Menu {
    /// The NICs that can get an address.
    nics: Vec<Nic>,
    erase: Option<EraseOffer>,
    can_stay: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Nic {
    name: String,
    mac: String,
    has_cable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EraseOffer {
    /// Device path.
    disk: String,
    /// The path with the size, model and serial number.
    description: String,
    scope: WipeScope,
}

/// A command from the keyboard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    SetAddress(TypedAddress),
    /// Holds the offer that the user has confirmed.
    Erase(EraseOffer),
    Reboot,
    /// Stay in the installer instead of starting the installed disk.
    Stay,
}

/// Keeps the console process running.
#[derive(Debug)]
pub(crate) struct ConsoleScreen {
    supervisor: Supervisor,
    socket: Option<UnixDatagram>,
    /// The screen that the process has.
    sent: Option<Screen>,
    refusal: Option<String>,
}

impl ConsoleScreen {
    /// Creates the supervisor without starting the process.
    pub(crate) fn new() -> Self {
        Self { supervisor: Supervisor::new(), socket: None, sent: None, refusal: None }
    }

    /// Starts the process. A native machine has no terminals.
    pub(crate) fn start(&mut self) {
        if !podium_init::native::is_native() {
            self.step(Event::Start);
        }
    }

    /// Disables restarts.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    pub(crate) fn exited(&mut self, pid: u32) {
        self.socket = None;
        self.step(Event::Exited(pid));
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`show`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    /// Readable when there is a command.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(UnixDatagram::as_fd)
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the console", || {
            let (ours, theirs) = UnixDatagram::pair()?;
            ours.set_nonblocking(true)?;
            let mut command = std::process::Command::new("/init");
            command.arg(ROLE).env_clear().stdin(OwnedFd::from(theirs));
            let pid = crate::spawn::spawn(&mut command)?.id();
            (self.socket, self.sent) = (Some(ours), None);
            Ok(pid)
        });
    }
}

/// Sends the screen to the console process if it has changed, and restarts that process if it is due.
pub(crate) fn show(init: &mut Init) {
    init.screen.step(Event::Tick);
    let Some(socket) = &init.screen.socket else { return };
    let screen = Screen { refusal: init.screen.refusal.clone(), ..status::describe(init) };
    if init.screen.sent.as_ref() == Some(&screen) {
        return;
    }
    // A screen that does not fit into the socket is sent with the next event.
    if postcard::to_allocvec(&screen).is_ok_and(|message| socket.send(&message).is_ok()) {
        init.screen.sent = Some(screen);
    }
}

/// Carries out the next command from the keyboard, if the screen offers it.
pub(crate) fn handle_command(init: &mut Init) {
    let mut message = [0; 1024];
    let length = init.screen.socket.as_ref().and_then(|socket| socket.recv(&mut message).ok());
    let message = length.and_then(|length| message.get(..length));
    let Some(command) = message.and_then(|message| postcard::from_bytes(message).ok()) else {
        return;
    };
    // The result is shown even if it equals the previous one.
    (init.screen.refusal, init.screen.sent) = (None, None);
    match (command, status::list_commands(init)) {
        (Command::Reboot, Some(_)) => init.shut_down(ShutdownKind::Reboot, "the console", GRACE),
        (Command::Stay, Some(menu)) if menu.can_stay => {
            info("staying in the installer");
            setup::cancel_hand_over(init, HandOver::Declined);
        }
        (Command::Erase(offer), Some(menu)) if menu.erase.as_ref() == Some(&offer) => {
            if let Some(erasure) = erase::plan(init) {
                let result = erase::begin(init, &erasure);
                init.screen.refusal = result.err().map(|error| error.to_string());
            }
        }
        (Command::SetAddress(typed), Some(menu))
            if menu.nics.iter().any(|nic| nic.mac == typed.mac) =>
        {
            let result = configure::set_typed_address(init, typed);
            init.screen.refusal = result.err().map(|error| format_chain(&error));
        }
        _ => init.screen.refusal = Some("the machine's state has changed".to_owned()),
    }
}
