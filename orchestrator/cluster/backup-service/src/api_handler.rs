//! API server handler for backup and restore requests from administrators. It runs on the voters (control-plane machines). The URL paths
//! are defined in `podium_backup::wire`.

use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use podium_api::Status;
use podium_api::http::{BackupRequest, BackupResponse};
use podium_api::machines::ImageBody;
use podium_api::revocations::{Revocation, check_expulsions_complete};
use podium_backup::{Key, Writer, archive, wire};
use podium_peer::frame::FrameError;
use podium_store::{Guard, Operation, StoreHandle as _, TRANSACTION_LIMIT_BYTES};
use podium_types::Step;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::progress::Progress;
use super::{Backups, KEY, Unavailable, key, plan_key, plan_of, restore, status_error};

pub struct BackupHandler(pub Arc<Backups>);

impl podium_api::http::Backups for BackupHandler {
    fn place(&self) -> (&'static str, &'static str) {
        (wire::PATH, wire::ABOUT)
    }

    fn answer<'a>(
        &'a self,
        request: BackupRequest<'a>,
    ) -> BoxFuture<'a, Result<BackupResponse, Status>> {
        Box::pin(async move {
            let answer = match (request.method, request.path) {
                ("GET", wire::ARCHIVE) => self.archive().await.map(BackupResponse::Stream),
                _ => self.document(request).await.map(BackupResponse::Document),
            };
            answer.map_err(|error| match error.downcast_ref() {
                Some(of_store) => Status::from_store(of_store),
                None if error.is::<Unavailable>() || error.is::<FrameError>() => {
                    Status::service_unavailable(format!("{error:#}"))
                }
                None => Status::bad_request(format!("{error:#}")),
            })
        })
    }
}

impl BackupHandler {
    async fn document(&self, request: BackupRequest<'_>) -> anyhow::Result<Value> {
        let (backups, BackupRequest { method, path, about, body }) = (&*self.0, request);
        match (method, path) {
            ("GET", wire::KEY) => {
                let view = backups.store.read().await?;
                let key = key(&view).ok();
                let kept: Vec<String> =
                    super::credentials::list_kept(&view).into_iter().map(|(key, _)| key).collect();
                let fingerprint = key.map(|key| key.fingerprint());
                return Ok(
                    json!({"fingerprint": fingerprint, "restoreHold": true, "partialRestore": true,
                        "keptKeys": kept, "resumableRestore": restore::can_resume(&view)}),
                );
            }
            ("GET", wire::RESTORE) => {
                return Ok(json!(restore::mark(&backups.store.read().await?).map(|it| it.0)));
            }
            ("POST", wire::RESTORE) => return Ok(json!(backups.begin(read(body).await?).await?)),
            ("POST", wire::PROBE) => {
                return Ok(json!(backups.probe(about, read(body).await?).await?));
            }
            ("PUT", wire::KEY) => self.set_key(Key::parse(&read_body(body).await?)?, about).await?,
            ("POST", wire::VOLUME) => backups.deliver(serde_json::from_str(about)?, body).await?,
            ("POST", wire::PARTIAL_VOLUME) => {
                backups.forward(serde_json::from_str(about)?, body).await?;
            }
            ("POST", wire::RECORDS) => backups.fill(about, read(body).await?).await?,
            ("POST", wire::END) => backups.end(about, read(body).await?).await?,
            _ => anyhow::bail!("the backup API does not support {method} {path}"),
        }
        Ok(json!({}))
    }

    async fn set_key(&self, key: Key, when: &str) -> anyhow::Result<()> {
        let view = self.0.store.read().await?;
        check_expulsions_complete(&*self.0.store, &view)?;
        let guard = match view.get(KEY) {
            Some(before) => Guard::At(KEY.into(), before.mod_revision),
            None => Guard::Absent(KEY.into()),
        };
        ensure!(
            !Revocation::BackupKey(&key.fingerprint()).is_in(&view),
            "this backup key was replaced, so it cannot encrypt new backups: create a new key file"
        );
        let replaced = super::key(&view).ok().filter(|before| *before != key);
        let mut operations = vec![Operation::Put { key: KEY.into(), value: key.text().into() }];
        if let Some(replaced) = &replaced {
            operations.push(Operation::Put {
                key: Revocation::BackupKey(&replaced.fingerprint()).format_key().into(),
                value: "{}".into(),
            });
        }
        self.0.write(guard, operations).await?;
        let needs_backup =
            when == wire::BACK_UP_NOW || (replaced.is_some() && when != wire::BACK_UP_LATER);
        if plan_of(&view).is_some() && needs_backup {
            // No backup has the new key yet. A job without a generation is pending.
            let pending = json!({"generation": 0});
            let patch = json!({"status": {"backup": pending, "rehearsal": pending, "workers": pending, "verified": null}});
            self.0
                .call(Step::Patch { key: plan_key(), subresource: Some("status"), patch })
                .await
                .map_err(status_error)?;
        }
        Ok(())
    }

    /// Streams a backup archive from a separate task, which deletes its snapshots even if the client disconnects.
    async fn archive(&self) -> anyhow::Result<ImageBody> {
        let (backups, view) = (Arc::clone(&self.0), self.0.store.read().await?);
        let (key, (sink, mut entries)) = (key(&view)?, mpsc::channel::<Vec<u8>>(1));
        podium_tasks::spawn(async move {
            let mut writer = Writer::new(&key, &sink);
            let write = async {
                let root = backups.take(&mut writer, view, &Progress::new()).await?.root;
                anyhow::Ok(writer.finish(&root).await?)
            };
            let failure = write.await.err().map(|error| format!("{error:#}"));
            // The send fails only if the client has disconnected.
            let _ = sink.send(archive::end(&failure.unwrap_or_default())).await;
        });
        let entries = stream::poll_fn(move |context| entries.poll_recv(context)).map(Bytes::from);
        Ok(stream::iter([Bytes::from_static(archive::MAGIC)]).chain(entries).map(Ok).boxed())
    }
}

async fn read<T: DeserializeOwned>(body: ImageBody) -> anyhow::Result<T> {
    Ok(postcard::from_bytes(&read_body(body).await?)?)
}

async fn read_body(mut body: ImageBody) -> anyhow::Result<Vec<u8>> {
    let mut read_body = Vec::new();
    while let Some(part) = body.next().await {
        read_body.extend_from_slice(&part?);
        ensure!(
            read_body.len() <= TRANSACTION_LIMIT_BYTES,
            "the request body exceeds the transaction size limit"
        );
    }
    Ok(read_body)
}
