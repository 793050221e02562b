//! Request handlers of the shim.

use podium_shim_protocol::{
    CharDevice, ContainerConfig, Event, ExecConfig, Failure, FailureKind, Reply, Request,
    TerminalSize,
};

use super::Server;
use crate::client::Mode;
use crate::container::{Container, CreatedProcess, State};
use crate::create::{ContainerDir, state_root};
use crate::log::Log;
use crate::pause_process::Namespace;
use crate::{create, exec, failure, terminal, time};

impl Server {
    /// Handles a request. Returns false if the client must be disconnected.
    pub(super) fn handle_request(&mut self, number: u64, request: Request) -> bool {
        let result = match request {
            Request::Status => Ok(Reply::Status(self.status())),
            Request::Subscribe => {
                let status = self.status();
                self.set_mode(number, Mode::Subscribed);
                Ok(Reply::Status(status))
            }
            Request::Create(config) if config.populations.is_empty() => self.create(*config),
            Request::Create(config) => match self.populate(number, *config) {
                Ok(()) => return true,
                Err(failure) => Err(failure),
            },
            Request::Start { id } => self.start(&id),
            Request::Signal { id, signal, all } => self.signal(&id, signal, all),
            Request::Remove { id } => self.remove(&id),
            Request::Exec(config) => return self.exec(number, &config),
            Request::Resize { id, size } => self.resize(&id, size),
            Request::StopPod => self.stop_pod(),
            Request::Shutdown => self.shut_down(),
            Request::Attach { id } => self.attach(number, &id),
            Request::SetDevices { id, devices } => self.set_devices(&id, &devices),
        };
        // Requests that take descriptors have taken them.
        let reply = result.unwrap_or_else(Reply::Failed);
        let Some(client) = self.clients.get_mut(&number) else { return false };
        drop(client.take_fds());
        client.send(&reply, None)
    }

    pub(super) fn set_mode(&mut self, number: u64, mode: Mode) {
        if let Some(client) = self.clients.get_mut(&number) {
            client.mode = mode;
        }
    }

    pub(super) fn container(&mut self, id: &str) -> Result<&mut Container, Failure> {
        self.containers.iter_mut().find(|container| container.id == id).ok_or_else(|| not_found(id))
    }

    /// Creates a container, starts to log its output, and notifies subscribers.
    pub(super) fn create(&mut self, config: ContainerConfig) -> Result<Reply, Failure> {
        if self.containers.iter().any(|container| container.id == config.id) {
            return Err(failure::new(
                FailureKind::AlreadyExists,
                format!("container {:?} already exists", config.id),
            ));
        }
        let pid_namespace = self.find_pid_namespace(&config)?;
        let created =
            create::create(&self.pod, &config, pid_namespace.as_ref(), &mut self.leftovers)?;
        let pid = created.pid;
        // A leftover cgroup of the same name now belongs to this container.
        self.leftovers.retain(|group| group.path() != created.group.path());
        let path = std::path::Path::new(&self.pod.config.log_dir).join(&config.log_path);
        let log = Log::open(path, self.pod.config.log_limits);
        let number = self.poll.number();
        let process = CreatedProcess {
            pid,
            user: created.user,
            group: created.group,
            runtime: created.runtime,
        };
        let mut container = Container::new(number, config, process, log, time::now());
        container.terminal = created.terminal;
        container.hotplug = created.hotplug;
        let watched = self.watch_streams(&mut container, created.outputs, created.input);
        let status = container.status();
        self.containers.push(container);
        if let Err(error) = watched {
            // The container must not run without its streams. Its exit is handled as usual.
            if let Some(container) = self.containers.last() {
                let _ = container.group.kill();
            }
            return Err(failure::of(FailureKind::System, &error));
        }
        self.broadcast(&Event::Changed(status));
        Ok(Reply::Created { pid })
    }

    /// The PID namespace that a new container joins, if any.
    fn find_pid_namespace(
        &mut self,
        config: &ContainerConfig,
    ) -> Result<Option<Namespace>, Failure> {
        let pid = match (&self.pod.pause, &config.pid_namespace_of) {
            (Some(pause), _) => pause.pid,
            (None, Some(id)) if !self.pod.config.host_pid => {
                let State::Running { pid, .. } = self.container(id)?.state else {
                    let message = format!("the target container {id:?} is not running");
                    return Err(failure::new(FailureKind::WrongState, message));
                };
                pid
            }
            (None, _) => return Ok(None),
        };
        let namespace = Namespace::open(pid, "pid");
        namespace.map(Some).map_err(|error| failure::of(FailureKind::System, &error))
    }

    fn start(&mut self, id: &str) -> Result<Reply, Failure> {
        let container = self.container(id)?;
        container.start(time::now())?;
        let status = container.status();
        self.broadcast(&Event::Changed(status));
        Ok(Reply::Done)
    }

    fn set_devices(&mut self, id: &str, devices: &[CharDevice]) -> Result<Reply, Failure> {
        self.watch_removals().map_err(|error| failure::of(FailureKind::System, &error))?;
        // An earlier removal must not revoke the device that has returned since.
        self.revoke_removed_devices();
        let result = self.container(id)?.set_devices(devices);
        result.map_err(|error| failure::of(FailureKind::System, &error))?;
        Ok(Reply::Done)
    }

    fn signal(&mut self, id: &str, number: i32, all: bool) -> Result<Reply, Failure> {
        let container = self.container(id)?;
        if all {
            container.kill()?;
        } else {
            container
                .signal(number)
                .map_err(|error| failure::of(FailureKind::InvalidConfig, &error))?;
        }
        Ok(Reply::Done)
    }

    /// Removes an exited container with its cgroup and files. A missing container is not an error.
    fn remove(&mut self, id: &str) -> Result<Reply, Failure> {
        let Some(index) = self.containers.iter().position(|container| container.id == id) else {
            return Ok(Reply::Done);
        };
        let State::Exited(_) = self.containers[index].state else {
            let message = format!("container {id:?} has not exited");
            return Err(failure::new(FailureKind::WrongState, message));
        };
        let container = self.containers.remove(index);
        if !container.group.remove() {
            self.leftovers.push(container.group);
        }
        ContainerDir::new(&self.pod, id).clear(&state_root(&self.pod).join(id));
        self.broadcast(&Event::Removed { id: id.to_owned() });
        Ok(Reply::Done)
    }

    /// Handles exec and sends the reply itself, because the reply may carry a terminal.
    fn exec(&mut self, number: u64, config: &ExecConfig) -> bool {
        let Some(client) = self.clients.get_mut(&number) else { return false };
        let stdio = client.take_fds();
        let started =
            match self.containers.iter().find(|container| container.id == config.container) {
                Some(container) => exec::start(&self.pod, container, config, stdio),
                None => Err(not_found(&config.container)),
            };
        let Some(client) = self.clients.get_mut(&number) else { return false };
        match started {
            Ok(started) => {
                client.mode = Mode::Exec(started.pid);
                client.send(&Reply::ExecStarted { pid: started.pid }, started.terminal)
            }
            Err(failure) => client.send(&Reply::Failed(failure), None),
        }
    }

    fn resize(&mut self, id: &str, size: TerminalSize) -> Result<Reply, Failure> {
        let container = self.container(id)?;
        let Some(master) = &container.terminal else {
            return Err(failure::new(
                FailureKind::WrongState,
                format!("container {id:?} has no terminal"),
            ));
        };
        terminal::resize(master, size).map_err(|error| failure::of(FailureKind::System, &error))?;
        Ok(Reply::Done)
    }

    fn stop_pod(&mut self) -> Result<Reply, Failure> {
        self.cancel_populations();
        for container in &self.containers {
            container.kill()?;
        }
        Ok(Reply::Done)
    }

    /// Removes all containers and ends the event loop. Fails unless every container has exited.
    fn shut_down(&mut self) -> Result<Reply, Failure> {
        if self.containers.iter().any(|container| !matches!(container.state, State::Exited(_))) {
            return Err(failure::new(
                FailureKind::WrongState,
                "cannot shut down the shim: a container has not exited",
            ));
        }
        self.cancel_populations();
        for container in std::mem::take(&mut self.containers) {
            let _ = container.group.remove();
            ContainerDir::new(&self.pod, &container.id)
                .clear(&state_root(&self.pod).join(&container.id));
        }
        if !self.pod.config.host_ipc {
            let _ = rustix::mount::unmount(&self.pod.shm, rustix::mount::UnmountFlags::DETACH);
        }
        self.is_shutting_down = true;
        Ok(Reply::Done)
    }
}

fn not_found(id: &str) -> Failure {
    failure::new(FailureKind::NotFound, format!("container {id:?} does not exist"))
}
