//! Fake machine endpoints for the CLI tests.

use std::io;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use podium_api::Status;
use podium_api::authentication::certificate_signer::ClientCertSigner;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, LoadedImage, MachineCommand, MachineStreams, OsImageUpload,
};
use podium_types::OsRefusal;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use serde_json::{Value, json};

type ResponseFuture<'a, T> = BoxFuture<'a, Result<T, Status>>;

pub(crate) struct FakeMachines;

fn unknown<'a, T>() -> ResponseFuture<'a, T> {
    Box::pin(async { Err(Status::bad_request("not in this test")) })
}

impl MachineStreams for FakeMachines {
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> ResponseFuture<'a, BoxStream<'static, io::Result<Bytes>>> {
        let lines = [format!("{machine} boots\n"), format!("follow: {}\n", options.follow)];
        Box::pin(async move { Ok(stream::iter(lines).map(|line| Ok(line.into())).boxed()) })
    }

    fn audit<'a>(
        &'a self,
        _: &'a str,
    ) -> ResponseFuture<'a, BoxStream<'static, io::Result<Bytes>>> {
        unknown()
    }

    fn report<'a>(&'a self, _: &'a str) -> ResponseFuture<'a, Value> {
        Box::pin(async { Ok(json!({"node": {"report": {"message": "its disk is full"}}})) })
    }

    fn usage<'a>(&'a self, _: &'a str, _: StatsDetail) -> ResponseFuture<'a, Summary> {
        let node = json!({"cpu": {"usageNanoCores": 250_000_000}, "memory": {"workingSetBytes": 512 << 20}});
        Box::pin(
            async move { serde_json::from_value(json!({"node": node})).map_err(Status::internal) },
        )
    }

    /// Reads the whole upload, and rejects it with a description of what arrived.
    fn take_image<'a>(
        &'a self,
        machine: &'a str,
        upload: OsImageUpload,
        _: u64,
        mut body: ImageBody,
    ) -> ResponseFuture<'a, ()> {
        Box::pin(async move {
            let mut bytes = 0;
            while let Some(piece) = body.next().await {
                bytes += piece.map_err(Status::internal)?.len();
            }
            let found = format!(
                "{bytes} bytes, {:?}, {:?}",
                upload.image.signature, upload.accepted_losses
            );
            let refusal =
                OsRefusal { check: "image".to_owned(), found, advice: "take another".to_owned() };
            Err(Status::refused_image(machine, &[refusal]))
        })
    }

    fn load_images<'a>(
        &'a self,
        _: &'a str,
        _: ImageArchive,
        _: ImageBody,
    ) -> ResponseFuture<'a, Vec<LoadedImage>> {
        unknown()
    }

    fn order<'a>(&'a self, _: &'a str, order: MachineCommand) -> ResponseFuture<'a, Value> {
        if order == MachineCommand::ShowDrops {
            return Box::pin(async { Ok(crate::teams::build_drops()) });
        }
        Box::pin(async move { Ok(json!({"text": "a: b\n", "changes": [format!("{order:?}")]})) })
    }
}

impl ClientCertSigner for FakeMachines {
    fn certify_person(&self, name: &str, _: &str, _: &[u8]) -> Result<String, Status> {
        Ok(name.to_owned())
    }
}
