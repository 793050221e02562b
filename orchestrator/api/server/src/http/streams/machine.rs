//! HTTP handlers for the subresources of a Machine object: the machine's log, audit log, status report and config, the
//! upload of an OS image, and its container images.
//!
//! Images are a hundred times larger than any object, so they are streamed without buffering.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{Method, Request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use podium_types::OsImage;
use podium_types::resource::Action;
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::admission::VersionGate;
use crate::http::content::body::yaml_documents;
use crate::http::response::{self, Reply};
use crate::http::route::ResourcePath;
use crate::http::watch_stream::closed;
use crate::http::{RequestContext, Server};
use crate::machines::{
    BootLog, ImageArchive, ImageBody, Inspection, MachineCommand, MachineStreams, OsImageUpload,
};
use crate::status::{self, Status};

/// Size limit of a machine config, which must fit in one protocol frame. Only `cluster.manifests` can exceed it, and
/// that field applies only to a new cluster.
const CONFIG_BYTES_MAX: usize = 192 * 1024;
/// Default time after which an unconfirmed machine config is rolled back. A change that disconnects the machine is
/// undone within a minute.
const TRIAL_SECONDS: u32 = 40;

impl Server {
    /// Authorizes a request for a Machine's subresource, and forwards it to the machine.
    pub(in crate::http) async fn handle_machine(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let action = path.subresource.as_ref().map(|part| part.action);
        let (method, verb) = match action {
            Some(Action::MachineConfig) if context.method == Method::PUT => {
                return self.try_config(context, path, request.into_body()).await;
            }
            Some(Action::MachineContainerImages) => {
                return self.container_images(context, path, request.into_body()).await;
            }
            Some(Action::MachineConfig) if context.method == Method::GET => (Method::GET, "get"),
            Some(
                Action::MachineImage
                | Action::MachineConfig
                | Action::MachineReset
                | Action::MachinePower,
            ) => (Method::POST, "create"),
            _ => (Method::GET, "get"),
        };
        if *context.method != method {
            return Err(Status::method_not_allowed_on_path());
        }
        let target = path.target();
        // These must not wait for a quorum that was lost a moment ago, as it is for the last voter of a cluster that
        // shuts down.
        let is_urgent = method == Method::GET || matches!(action, Some(Action::MachinePower));
        // Both branches authorize. Only the second reads the Machine through the pipeline.
        if is_urgent && self.pipeline.store().local().get(&target.key()).is_some() {
            self.pipeline.authorize_target(context.user, verb, &target).await?;
        } else {
            self.pipeline.object_for_stream(context.user, verb, &target).await?;
        }
        let machines = self.require_machines()?;
        let command = match action {
            Some(Action::MachineImage) => {
                return self.take_image(context, machines, path, request).await;
            }
            Some(Action::MachineReport) => {
                return Ok(response::json(&machines.report(&path.name).await?));
            }
            Some(Action::MachineAudit) => {
                return Ok(response::text_stream(machines.audit(&path.name).await?));
            }
            Some(Action::MachineConfig) if method == Method::GET => MachineCommand::ShowConfig,
            Some(Action::MachineConfig) => {
                let digest = require_parameter(context, "digest")?;
                let client = request.extensions().get::<std::net::IpAddr>().copied();
                self.check_config_confirmation(machines, &path.name, &digest, client).await?;
                MachineCommand::KeepConfig { digest }
            }
            Some(Action::MachineInspect) => {
                let table = Inspection::Table(require_parameter(context, "what")?);
                return Ok(response::text_stream(machines.inspect(&path.name, table).await?));
            }
            Some(Action::MachineCapture) => {
                return Ok(response::byte_stream(
                    machines.inspect(&path.name, parse_capture(context)?).await?,
                ));
            }
            // The wire protocol carries power actions in its `Reset` command.
            Some(Action::MachinePower) => match require_parameter(context, "action")? {
                what if what == "reboot" || what == "shutdown" => MachineCommand::Reset { what },
                _ => return Err(Status::bad_request("action: must be reboot or shutdown")),
            },
            Some(Action::MachineDrops) => MachineCommand::ShowDrops,
            Some(Action::MachineReset) => {
                MachineCommand::Reset { what: require_parameter(context, "what")? }
            }
            _ => return self.machine_log(context, &path.name).await,
        };
        if context.query.get("dryRun").is_some() {
            return Err(Status::bad_request("dry run is supported only when applying a config"));
        }
        Ok(response::json(&machines.order(&path.name, command).await?))
    }

    /// Checks that the client may confirm the config with this digest: no other config is on trial, and this one does
    /// not lock administrators out of the API.
    async fn check_config_confirmation(
        &self,
        machines: &dyn MachineStreams,
        machine: &str,
        digest: &str,
        client: Option<std::net::IpAddr>,
    ) -> Result<(), Status> {
        let active = machines.order(machine, MachineCommand::ShowConfig).await?;
        if active["onTrial"] == true && active["digest"] != digest {
            return Err(Status::bad_request(format!("config {digest} is not in force")));
        }
        crate::lockout::check(&self.pipeline.store().local(), &active, client)
            .map_err(|error| Status::bad_request(error.to_string()))
    }

    /// Sends a config to the machine, which rolls it back unless it is confirmed in time.
    async fn try_config(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        incoming: Incoming,
    ) -> Result<Reply, Status> {
        let target = path.target();
        let body = self.receive(context, "update", &target, incoming).await?;
        self.pipeline.object_for_stream(context.user, "update", &target).await?;
        if body.len() > CONFIG_BYTES_MAX {
            return Err(Status::bad_request(format!(
                "an applied config must be at most {CONFIG_BYTES_MAX} bytes: leave out cluster.manifests"
            )));
        }
        let text = str::from_utf8(&body)
            .map_err(|_| Status::bad_request("the config must be UTF-8 text"))?;
        // The machine reports syntax errors.
        for config in yaml_documents(text) {
            VersionGate::check_config(&self.pipeline.store().local(), &path.name, &config)?;
        }
        let command = MachineCommand::TryConfig {
            text: text.to_owned(),
            seconds: context.query.number("trialSeconds")?.unwrap_or(TRIAL_SECONDS),
            dry_run: context.query.get("dryRun").is_some(),
        };
        Ok(response::json(&self.require_machines()?.order(&path.name, command).await?))
    }

    /// Lists, loads or unloads a machine's container images.
    async fn container_images(
        &self,
        context: &RequestContext<'_>,
        path: &ResourcePath,
        incoming: Incoming,
    ) -> Result<Reply, Status> {
        let verb = match *context.method {
            Method::GET => "get",
            Method::POST => "create",
            Method::DELETE => "delete",
            _ => return Err(Status::method_not_allowed_on_path()),
        };
        self.pipeline.object_for_stream(context.user, verb, &path.target()).await?;
        if context.query.get("dryRun").is_some() {
            return Err(Status::bad_request("dry run is supported only when applying a config"));
        }
        let machines = self.require_machines()?;
        let command = match *context.method {
            Method::GET => MachineCommand::ShowImages,
            Method::DELETE => {
                MachineCommand::UnloadImage { name: require_parameter(context, "name")? }
            }
            _ => {
                let name = context.query.get("name").map(str::to_owned);
                let archive = ImageArchive { bytes: parse_content_length(context)?, name };
                let load = |body| machines.load_images(&path.name, archive, body);
                let images = self.upload(context, incoming, load).await?;
                return Ok(response::json(&json!({"images": images})));
            }
        };
        Ok(response::json(&machines.order(&path.name, command).await?))
    }

    /// Returns the client that forwards requests to machines.
    pub(in crate::http) fn require_machines(&self) -> Result<&dyn MachineStreams, Status> {
        let unavailable = || Status::service_unavailable("this server cannot connect to machines");
        self.machines.get().map(|machines| &**machines).ok_or_else(unavailable)
    }

    /// Serves a machine's log to an authorized user.
    pub(super) async fn machine_log(
        &self,
        context: &RequestContext<'_>,
        machine: &str,
    ) -> Result<Reply, Status> {
        let options = parse_log_options(context)?;
        let lines = self.require_machines()?.log(machine, options).await?;
        let mut closing = self.closing.subscribe();
        let end = Box::pin(async move { closed(&mut closing).await });
        Ok(match options.follow {
            true => response::text_stream(lines.take_until(end)),
            false => response::text_stream(lines),
        })
    }

    /// Streams an OS image from the request body to the machine.
    async fn take_image(
        &self,
        context: &RequestContext<'_>,
        machines: &dyn MachineStreams,
        path: &ResourcePath,
        request: Request<Incoming>,
    ) -> Result<Reply, Status> {
        let text = |name| context.query.get(name).map(str::to_owned);
        let digest = require_parameter(context, "digest")?;
        let bytes = parse_content_length(context)?;
        let image = OsImage { digest, signature: text("signature"), ..OsImage::default() };
        let losses = text("acceptedLosses").unwrap_or_default();
        let accepted_losses = losses.split_terminator(',').map(str::to_owned).collect();
        let upload = OsImageUpload { image, accepted_losses };
        let take = |body| machines.take_image(&path.name, upload, bytes, body);
        self.upload(context, request.into_body(), take).await?;
        Ok(response::json(&status::success(&path.resource.names, &path.name, "")))
    }

    /// Streams a request body to `consume`, which may reject it at any time.
    pub(in crate::http) async fn upload<T, F: Future<Output = Result<T, Status>>>(
        &self,
        context: &RequestContext<'_>,
        body: Incoming,
        consume: impl FnOnce(ImageBody) -> F,
    ) -> Result<T, Status> {
        let expects_continue = context.headers.contains_key(EXPECT);
        let upload = Arc::new(Mutex::new(Upload { body, is_read: false }));
        let result = consume(read(Arc::clone(&upload))).await;
        if result.is_err() {
            let mut upload = upload.lock().await;
            // A client that waits for `100 Continue` sends nothing until the body is first read.
            if upload.is_read || !expects_continue {
                // Drain the body, with a timeout. A client that is still writing when the connection closes may never
                // see the error.
                let draining = async { while let Some(Ok(_)) = upload.body.frame().await {} };
                let _ = timeout(self.clients.limits.body, draining).await;
            }
        }
        result
    }
}

/// A request body. The first read sends `100 Continue` (RFC 9110, 10.1.1).
struct Upload {
    body: Incoming,
    is_read: bool,
}

fn read(upload: Arc<Mutex<Upload>>) -> ImageBody {
    let next = |upload: Arc<Mutex<Upload>>| async move {
        let piece = next_chunk(&mut *upload.lock().await).await?;
        Some((piece, upload))
    };
    stream::unfold(upload, next).boxed()
}

async fn next_chunk(upload: &mut Upload) -> Option<io::Result<Bytes>> {
    upload.is_read = true;
    loop {
        match upload.body.frame().await? {
            Ok(frame) => {
                if let Ok(data) = frame.into_data() {
                    return Some(Ok(data));
                }
            }
            Err(error) => return Some(Err(io::Error::other(error))),
        }
    }
}

fn parse_content_length(context: &RequestContext<'_>) -> Result<u64, Status> {
    let length =
        context.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    length.ok_or_else(|| Status::bad_request("an image upload requires the Content-Length header"))
}

fn require_parameter(context: &RequestContext<'_>, parameter: &str) -> Result<String, Status> {
    let missing = || Status::bad_request(format!("the query parameter {parameter} is missing"));
    context.query.get(parameter).map(str::to_owned).ok_or_else(missing)
}

fn parse_log_options(context: &RequestContext<'_>) -> Result<BootLog, Status> {
    let query = &context.query;
    let boot: i32 = query.number("boot")?.unwrap_or_default();
    if boot > 0 {
        let message = "invalid value for query parameter boot: 0 is this boot, -1 the one before";
        return Err(Status::bad_request(message));
    }
    Ok(BootLog { boot, follow: query.flag("follow"), tail_lines: query.number("tailLines")? })
}

/// Parses the options of a packet capture.
fn parse_capture(context: &RequestContext<'_>) -> Result<Inspection, Status> {
    let query = &context.query;
    let seconds = query.number("seconds")?.unwrap_or(10);
    if !(1..=3600).contains(&seconds) {
        return Err(Status::bad_request("seconds: must be from 1 to 3600"));
    }
    Ok(Inspection::Capture {
        link: query.get("link").map(str::to_owned),
        host: query.get("host").map(str::to_owned),
        port: query.number("port")?,
        seconds,
        count: query.number("count")?.unwrap_or(100_000),
    })
}
