//! Container standard streams: logging, and copying to and from attached clients.

use std::io;
use std::os::fd::OwnedFd;

use podium_shim_protocol::{Failure, FailureKind, Reply};
use rustix::event::epoll::EventFlags;

use super::Server;
use crate::attach::{Attachment, Input};
use crate::client::Mode;
use crate::container::{Container, Output, State};
use crate::log::Stream;
use crate::poll::Source;
use crate::{failure, time};

impl Server {
    /// Adds a new container's streams to the poll set.
    pub(super) fn watch_streams(
        &mut self,
        container: &mut Container,
        outputs: Vec<(Stream, OwnedFd)>,
        input: Option<OwnedFd>,
    ) -> io::Result<()> {
        for (stream, fd) in outputs {
            let number =
                self.poll.add(&fd, Source::Output(container.number, stream), EventFlags::IN)?;
            container.outputs.push(Output { number, stream, fd });
        }
        if let Some(fd) = input {
            let number =
                self.poll.add(&fd, Source::Input(container.number), EventFlags::empty())?;
            container.input = Some(Input::new(number, fd));
        }
        Ok(())
    }

    fn index(&self, number: u64) -> Option<usize> {
        self.containers.iter().position(|container| container.number == number)
    }

    /// Handles container output.
    pub(super) fn pump(&mut self, number: u64, stream: Stream) {
        let Some(index) = self.index(number) else { return };
        if !self.containers[index].pump(stream, &mut self.buffer, time::now()) {
            self.close_output(number, stream);
        }
        self.apply_backpressure(index);
    }

    /// Resumes output to a slow attached client whose pipe has become writable.
    pub(super) fn resume_output(&mut self, client: u64) {
        let Some(Mode::Attached(number)) = self.clients.get(&client).map(|client| client.mode)
        else {
            return;
        };
        let Some(index) = self.index(number) else { return };
        let attachments = self.containers[index].attachments.iter_mut();
        attachments.filter(|attachment| attachment.client == client).for_each(Attachment::flush);
        self.apply_backpressure(index);
    }

    /// Applies backpressure: pauses reading while an attached client is behind, so that it loses no output.
    fn apply_backpressure(&mut self, index: usize) {
        let container = &mut self.containers[index];
        let mut is_paused =
            container.early_output.as_ref().is_some_and(|output| !output.is_empty());
        for attachment in &mut container.attachments {
            is_paused |= attachment.watch(&mut self.poll);
        }
        if is_paused != container.is_output_paused {
            container.is_output_paused = is_paused;
            // epoll still reports a hangup.
            let flags = if is_paused { EventFlags::empty() } else { EventFlags::IN };
            for output in &container.outputs {
                self.poll.change(&output.fd, output.number, flags);
            }
        }
    }

    /// Reads the rest of a stream after its writers have exited.
    pub(super) fn drain(&mut self, number: u64, stream: Stream) {
        let Some(index) = self.index(number) else { return };
        while self.containers[index].has_output(stream)
            && self.containers[index].pump(stream, &mut self.buffer, time::now())
        {}
        self.close_output(number, stream);
    }

    fn close_output(&mut self, number: u64, stream: Stream) {
        let Some(index) = self.index(number) else { return };
        self.containers[index].log.finish(stream, time::now());
        let outputs = &mut self.containers[index].outputs;
        let (ended, open): (Vec<_>, Vec<_>) =
            std::mem::take(outputs).into_iter().partition(|output| output.stream == stream);
        *outputs = open;
        for output in ended {
            self.poll.remove(&output.fd, output.number);
        }
    }

    /// Closes an exited container's input and disconnects its attached clients.
    pub(super) fn close_streams(&mut self, number: u64) {
        let Some(index) = self.index(number) else { return };
        self.close_input(index);
        self.containers[index].terminal = None;
        let mut attached = Vec::new();
        for attachment in &mut self.containers[index].attachments {
            attachment.flush_after_exit();
            attached.push(attachment.client);
        }
        for client in attached {
            self.disconnect(client);
        }
    }

    fn close_input(&mut self, index: usize) {
        if let Some(input) = self.containers[index].input.take() {
            self.poll.remove(&input.fd, input.number);
        }
    }

    /// Attaches a client to a container's standard streams, through the three descriptors that came with its request.
    pub(super) fn attach(&mut self, client: u64, id: &str) -> Result<Reply, Failure> {
        let fds =
            self.clients.get_mut(&client).map(crate::client::Client::take_fds).unwrap_or_default();
        let Ok([stdin, stdout, stderr]) = <[OwnedFd; 3]>::try_from(fds) else {
            return Err(failure::new(
                FailureKind::InvalidConfig,
                "attach needs file descriptors for stdin, stdout and stderr",
            ));
        };
        let container = self.container(id)?;
        if !matches!(container.state, State::Created { .. } | State::Running { .. }) {
            return Err(failure::new(
                FailureKind::WrongState,
                format!("container {id:?} is not running"),
            ));
        }
        let number = container.number;
        let wants_input = container.input.is_some();
        for fd in [&stdin, &stdout, &stderr] {
            rustix::io::ioctl_fionbio(fd, true)
                .map_err(|error| failure::of(FailureKind::System, &error))?;
        }
        let mut watched = None;
        if wants_input {
            // epoll rejects regular files and /dev/null, so no input is read from them.
            watched = self
                .poll
                .add(&stdin, Source::Attached(client), EventFlags::IN)
                .ok()
                .map(|poll_number| (poll_number, stdin));
        }
        let container = self.container(id)?;
        let mut attachment = Attachment::new(client, watched, stdout, stderr);
        for (stream, bytes) in container.early_output.take().unwrap_or_default() {
            attachment.copy(stream, &bytes);
        }
        container.attachments.push(attachment);
        self.set_mode(client, Mode::Attached(number));
        if let Some(index) = self.index(number) {
            self.apply_backpressure(index);
        }
        Ok(Reply::Done)
    }

    /// Removes a client's attachment.
    pub(super) fn detach(&mut self, number: u64, client: u64) {
        let Some(index) = self.index(number) else { return };
        let attachments = &mut self.containers[index].attachments;
        let Some(position) = attachments.iter().position(|attachment| attachment.client == client)
        else {
            return;
        };
        let attachment = attachments.remove(position);
        let had_input = attachment.stdin.is_some();
        attachment.detach(&mut self.poll);
        if had_input {
            self.input_source_ended(index);
        }
        // Output may have been paused for this client.
        self.apply_backpressure(index);
    }

    /// Handles the end of a client's input: with `stdinOnce`, closes the container's standard input.
    fn input_source_ended(&mut self, index: usize) {
        if !self.containers[index].stdio.stdin_once {
            return;
        }
        let Some(input) = &mut self.containers[index].input else { return };
        input.closing = true;
        let number = self.containers[index].number;
        self.flush_input(number);
    }

    /// Handles input or end-of-file from an attached client.
    pub(super) fn read_client_input(&mut self, client: u64) {
        let Some(Mode::Attached(number)) = self.clients.get(&client).map(|client| client.mode)
        else {
            return;
        };
        let Some(index) = self.index(number) else { return };
        let container = &mut self.containers[index];
        let Some(attachment) =
            container.attachments.iter_mut().find(|attachment| attachment.client == client)
        else {
            return;
        };
        let Some((poll_number, stdin)) = &attachment.stdin else { return };
        match rustix::io::read(stdin, &mut self.buffer[..4096]) {
            Ok(0) | Err(rustix::io::Errno::IO) => {
                // The container's input stays open for the next client, so this attachment ends by a timeout.
                if !container.stdio.stdin_once {
                    attachment.input_ended_at = Some(std::time::Instant::now());
                }
                if let Some((poll_number, stdin)) = attachment.stdin.take() {
                    self.poll.remove(&stdin, poll_number);
                }
                self.input_source_ended(index);
            }
            Ok(length) => {
                let Some(input) = &mut container.input else { return };
                input.push(&self.buffer[..length]);
                // Read one chunk at a time. Further input waits in the client's pipe until the container has read it.
                self.poll.change(stdin, *poll_number, EventFlags::empty());
                self.flush_input(number);
            }
            Err(_) => {}
        }
    }

    /// Writes buffered input to a container.
    pub(super) fn flush_input(&mut self, number: u64) {
        let Some(index) = self.index(number) else { return };
        let container = &mut self.containers[index];
        let Some(input) = &mut container.input else { return };
        if input.flush().is_err() || (input.closing && input.is_drained()) {
            self.close_input(index);
            return;
        }
        let drained = input.is_drained();
        let (container_events, client_events) = if drained {
            (EventFlags::empty(), EventFlags::IN)
        } else {
            (EventFlags::OUT, EventFlags::empty())
        };
        self.poll.change(&input.fd, input.number, container_events);
        for attachment in &container.attachments {
            if let Some((poll_number, stdin)) = &attachment.stdin {
                self.poll.change(stdin, *poll_number, client_events);
            }
        }
    }
}
