//! API server handler for backup and restore requests from administrators. It runs on the voters (control-plane
//! machines). The URL paths are defined in `podium_backup::wire`.

use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use podium_api::Status;
use podium_api::http::{BackupRequest, BackupResponse};
use podium_api::machines::ImageBody;
use podium_api::revocations::{Revocation, check_expulsions_complete};
use podium_backup::format::Trigger;
use podium_backup::{Key, Writer, archive, wire};
use podium_store::{Guard, Operation, StoreHandle as _, TRANSACTION_LIMIT_BYTES, View};
use podium_types::Step;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::progress::Progress;
use super::{
    Backups, KEY, is_transient, plan_key, plan_of, read_key, restore, status_error, volume_move,
};

pub struct BackupHandler(pub Arc<Backups>);

impl podium_api::http::Backups for BackupHandler {
    fn route(&self) -> (&'static str, &'static str) {
        (wire::PATH, wire::ABOUT)
    }

    fn answer<'a>(
        &'a self,
        request: BackupRequest<'a>,
    ) -> BoxFuture<'a, Result<BackupResponse, Status>> {
        Box::pin(async move {
            let response = match (request.method, request.path) {
                ("GET", wire::ARCHIVE) => self.archive().await.map(BackupResponse::Stream),
                ("POST", wire::MOVE) => {
                    volume_move::start(&self.0, request.parameter).map(BackupResponse::Stream)
                }
                _ => self.serve_json(request).await.map(BackupResponse::Document),
            };
            response.map_err(|error| to_status(&error))
        })
    }
}

impl BackupHandler {
    /// Serves the backup API requests that have a JSON response. The meaning of the request's parameter depends on the
    /// route: a backup's name, a volume delivery as JSON, or when to back up with a new key.
    async fn serve_json(&self, request: BackupRequest<'_>) -> anyhow::Result<Value> {
        let backups = &*self.0;
        let BackupRequest { method, path, parameter: about, body } = request;
        match (method, path) {
            ("GET", wire::KEY) => return Ok(describe_key(&backups.store.read().await?)),
            ("GET", wire::RESTORE) => {
                let marker = restore::read_marker(&backups.store.read().await?);
                return Ok(json!(marker.map(|marker| marker.progress)));
            }
            ("POST", wire::RESTORE) => {
                return Ok(json!(backups.begin(decode_body(body).await?).await?));
            }
            ("POST", wire::PROBE) => {
                return Ok(json!(backups.probe(about, decode_body(body).await?).await?));
            }
            ("PUT", wire::KEY) => self.set_key(Key::parse(&read_body(body).await?)?, about).await?,
            ("POST", wire::CHECK) => backups.check_restore(&decode_body(body).await?).await?,
            ("POST", wire::VOLUME) => backups.deliver(serde_json::from_str(about)?, body).await?,
            ("POST", wire::PARTIAL_VOLUME) => {
                backups.forward(serde_json::from_str(about)?, body).await?;
            }
            ("POST", wire::RECORDS) => {
                backups.write_restored_batch(about, decode_body(body).await?).await?;
            }
            ("POST", wire::END) => {
                backups.complete_restore(about, decode_body(body).await?).await?;
            }
            _ => anyhow::bail!("the backup API does not support {method} {path}"),
        }
        Ok(json!({}))
    }

    /// Stores the backup key and revokes the one that it replaces. `when` says whether the BackupPlan runs again at
    /// once: `BACK_UP_NOW` always, `BACK_UP_LATER` never, and any other value if a key was replaced.
    async fn set_key(&self, key: Key, when: &str) -> anyhow::Result<()> {
        let view = self.0.store.read().await?;
        check_expulsions_complete(&*self.0.store, &view)?;
        let guard = match view.get(KEY) {
            Some(record) => Guard::At(KEY.into(), record.mod_revision),
            None => Guard::Absent(KEY.into()),
        };
        ensure!(
            !Revocation::BackupKey(&key.fingerprint()).is_in(&view),
            "this backup key was replaced, so it cannot encrypt new backups: create a new key file"
        );
        let replaced = read_key(&view).ok().filter(|previous| *previous != key);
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
        let backups = Arc::clone(&self.0);
        let view = backups.store.read().await?;
        let key = read_key(&view)?;
        let (sink, mut entries) = mpsc::channel::<Vec<u8>>(1);
        podium_tasks::spawn(async move {
            let mut writer = Writer::new(&key, &sink);
            let write = async {
                let root =
                    backups.take(&mut writer, view, Trigger::Manual, &Progress::new()).await?.root;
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

fn to_status(error: &anyhow::Error) -> Status {
    if let Some(store_error) = error.downcast_ref() {
        Status::from_store(store_error)
    } else if is_transient(error) {
        Status::service_unavailable(format!("{error:#}"))
    } else {
        Status::bad_request(format!("{error:#}"))
    }
}

/// Reports the backup key's fingerprint, if there is a key, and the restore features that this cluster supports.
fn describe_key(view: &View) -> Value {
    let fingerprint = read_key(view).ok().map(|key| key.fingerprint());
    let kept: Vec<String> =
        super::credentials::list_kept(view).into_iter().map(|(key, _)| key).collect();
    json!({
        "fingerprint": fingerprint, "restoreHold": true, "partialRestore": true, "checkedRestore": true,
        "keptKeys": kept, "resumableRestore": restore::can_resume(view),
    })
}

async fn decode_body<T: DeserializeOwned>(body: ImageBody) -> anyhow::Result<T> {
    Ok(postcard::from_bytes(&read_body(body).await?)?)
}

async fn read_body(mut body: ImageBody) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(part) = body.next().await {
        bytes.extend_from_slice(&part?);
        ensure!(
            bytes.len() <= TRANSACTION_LIMIT_BYTES,
            "the request body exceeds the transaction size limit"
        );
    }
    Ok(bytes)
}
