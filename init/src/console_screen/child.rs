//! Main loop of the console process: opens the terminals, drops its privileges, and then draws each [`Screen`] from
//! PID 1 and sends back the commands that a user types.
//!
//! A display always shows the screen. A serial port also carries the log, so the screen is printed there when the
//! machine's state settles and when the user presses Enter. Nothing here blocks on a terminal.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;
use std::time::Duration;

use ratatui::backend::{Backend as _, TermionBackend};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::OFlags;
use rustix::io::retry_on_intr;
use rustix::termios::{self, InputModes, LocalModes, OptionalActions};

use super::dialog::Dialog;
use super::line_editor::LineEditor;
use super::{Command, MESSAGE_BYTES_MAX, Screen, layout};
use crate::console::uptime;

/// The last name in this file is the device behind `/dev/console`.
const ACTIVE_CONSOLES: &str = "/sys/class/tty/console/active";
/// Minimum interval between reprints. A serial line that echoes its output would otherwise trigger them endlessly.
const REPRINT_INTERVAL: Duration = Duration::from_secs(1);
/// Columns and rows of a VGA text screen.
const SIZE_MIN: (u16, u16) = (80, 25);
/// A larger display would put the prompt far from the text.
const SIZE_MAX: (u16, u16) = (101, 37);

/// A display or a serial port, with its user's conversation.
struct Terminal {
    device: File,
    output: Output,
    editor: LineEditor,
    dialog: Dialog,
}

enum Output {
    Display {
        /// `None` if the next frame starts by clearing the display.
        shown: Option<Buffer>,
    },
    Serial {
        /// The state, its explanation and the next command that were last printed.
        announced: Option<(String, Vec<String>, Option<String>)>,
        printed_at: Duration,
    },
}

/// Runs until PID 1 ends the process.
pub(crate) fn run() -> ExitCode {
    let Err(error) = serve();
    podium_init::stderr::write_last_line(&format!("the console failed: {error}"));
    ExitCode::FAILURE
}

fn serve() -> io::Result<std::convert::Infallible> {
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut terminals: Vec<Terminal> = open_display().into_iter().chain(open_serial()).collect();
    crate::spawn::drop_privileges()?;
    let mut message = vec![0; MESSAGE_BYTES_MAX];
    let mut screen = Screen::default();
    loop {
        let ready = wait(&socket, &terminals)?;
        let (has_screen, has_input) = ready.split_last().ok_or(io::ErrorKind::NotFound)?;
        let mut has_input = has_input.iter();
        let mut commands = Vec::new();
        terminals.retain_mut(|terminal| {
            has_input.next() != Some(&true) || terminal.read(&screen, &mut commands).is_ok()
        });
        for command in commands {
            socket.send(&postcard::to_allocvec(&command).map_err(io::Error::other)?)?;
        }
        if *has_screen {
            let length = socket.recv(&mut message)?;
            let message = message.get(..length).unwrap_or_default();
            screen = postcard::from_bytes(message).map_err(io::Error::other)?;
            terminals.iter_mut().for_each(|terminal| terminal.show(&screen));
        }
    }
}

/// Waits for input, and returns whether each terminal has some, followed by whether the socket has.
fn wait(socket: &UnixDatagram, terminals: &[Terminal]) -> io::Result<Vec<bool>> {
    let fds = terminals.iter().map(|terminal| terminal.device.as_fd()).chain([socket.as_fd()]);
    let mut fds: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
    retry_on_intr(|| poll(&mut fds, None))?;
    Ok(fds.iter().map(|fd| !fd.revents().is_empty()).collect())
}

fn open(path: &str, output: Output) -> Option<Terminal> {
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
    let device = File::options().read(true).write(true).custom_flags(flags).open(path).ok()?;
    Some(Terminal { device, output, editor: LineEditor::default(), dialog: Dialog::default() })
}

/// Opens the display, and turns off the kernel's echo and line editing.
fn open_display() -> Option<Terminal> {
    let terminal = open("/dev/tty1", Output::Display { shown: None })?;
    let mut settings = termios::tcgetattr(&terminal.device).ok()?;
    settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG);
    settings.input_modes.remove(InputModes::IXON);
    termios::tcsetattr(&terminal.device, OptionalActions::Flush, &settings).ok()?;
    Some(terminal)
}

/// Opens the console, unless that is the display. The kernel echoes and edits its lines.
fn open_serial() -> Option<Terminal> {
    let active = fs::read_to_string(ACTIVE_CONSOLES).ok()?;
    if matches!(active.split_whitespace().next_back()?, "tty0" | "tty1") {
        return None;
    }
    open("/dev/console", Output::Serial { announced: None, printed_at: Duration::ZERO })
}

impl Terminal {
    /// Handles typed input, and appends the commands that it completes. Fails if the terminal is gone.
    fn read(&mut self, screen: &Screen, commands: &mut Vec<Command>) -> io::Result<()> {
        let mut input = [0; 256];
        let length = match self.device.read(&mut input) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            // Ctrl-D also reads as the end of the file.
            Ok(0) if !self.device.is_terminal() => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => read?,
        };
        for byte in input.iter().take(length) {
            let Some(line) = self.editor.push(*byte) else { continue };
            let was_at_menu = self.dialog.is_at_menu();
            match screen.menu.as_ref().and_then(|menu| self.dialog.answer(&line, menu)) {
                Some(command) => self.await_result(command, commands),
                None => self.repeat_question(screen, was_at_menu),
            }
        }
        self.draw(screen);
        Ok(())
    }

    /// Makes the next screen appear, which has the command's result.
    fn await_result(&mut self, command: Command, commands: &mut Vec<Command>) {
        commands.push(command);
        if let Output::Serial { announced, .. } = &mut self.output {
            *announced = None;
        }
    }

    fn repeat_question(&mut self, screen: &Screen, was_at_menu: bool) {
        let question = self.ask(screen);
        let is_refresh = was_at_menu && self.dialog.is_at_menu();
        match &mut self.output {
            // The kernel may have printed over the screen.
            Output::Display { shown } => *shown = None,
            Output::Serial { .. } if !is_refresh => print(None, &question),
            Output::Serial { printed_at, .. } => {
                if uptime() > printed_at.saturating_add(REPRINT_INTERVAL) {
                    *printed_at = uptime();
                    print(Some(screen), &question);
                }
            }
        }
    }

    /// Shows a new screen.
    fn show(&mut self, screen: &Screen) {
        if screen.menu.is_none() {
            self.dialog = Dialog::default();
        }
        let question = self.ask(screen);
        match &mut self.output {
            Output::Display { shown } => *shown = None,
            Output::Serial { announced, printed_at } => {
                let Screen { state, explanation, next_command, .. } = screen.clone();
                let announcement = Some((state, explanation, next_command));
                if screen.is_settled && *announced != announcement {
                    (*announced, *printed_at) = (announcement, uptime());
                    print(Some(screen), &question);
                }
            }
        }
        self.draw(screen);
    }

    fn ask(&self, screen: &Screen) -> Vec<String> {
        let Some(menu) = &screen.menu else {
            let note = "The keyboard is off. `machine.console.keyboard` in the config turns it on.";
            return screen.is_settled.then(|| note.to_owned()).into_iter().collect();
        };
        let refusal = screen.refusal.as_ref().filter(|_| self.dialog.is_at_menu());
        let refusal = refusal.map(|reason| format!("The last command failed: {reason}."));
        refusal.into_iter().chain(self.dialog.ask(menu)).collect()
    }

    /// Updates a display. One that takes only a part of a frame is cleared for the next.
    fn draw(&mut self, screen: &Screen) {
        let question = self.ask(screen);
        let Output::Display { shown } = &mut self.output else { return };
        let answer = if screen.menu.is_some() { self.editor.line() } else { "" };
        let mut next = Buffer::empty(measure(&self.device));
        let cursor = layout::draw(screen, &question, answer, &mut next);
        let mut bytes = Vec::new();
        let mut encode = |previous: Option<Buffer>| {
            let mut backend = TermionBackend::new(&mut bytes);
            let previous = match previous.filter(|previous| previous.area == next.area) {
                Some(previous) => previous,
                None => backend.clear().map(|()| Buffer::empty(next.area))?,
            };
            backend.draw(previous.diff(&next).into_iter())?;
            backend.set_cursor_position(cursor)?;
            if screen.menu.is_some() { backend.show_cursor() } else { backend.hide_cursor() }
        };
        if encode(shown.take()).is_ok() && self.device.write_all(&bytes).is_ok() {
            *shown = Some(next);
        }
    }
}

/// Returns the area to draw in. It omits the last column, where a character would scroll the display.
fn measure(display: &File) -> Rect {
    let size = termios::tcgetwinsize(display).map_or(SIZE_MIN, |size| (size.ws_col, size.ws_row));
    let columns = size.0.clamp(SIZE_MIN.0, SIZE_MAX.0);
    Rect::new(0, 0, columns.saturating_sub(1), size.1.clamp(SIZE_MIN.1, SIZE_MAX.1))
}

fn print(screen: Option<&Screen>, question: &[String]) {
    podium_init::stderr::write(layout::print(screen, question).as_bytes());
}
