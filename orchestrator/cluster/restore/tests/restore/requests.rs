//! Sends the requests of a restore to an API pipeline, as an administrator.

use podium_api::patch::Patch;
use podium_api::pipeline::{DeleteOptions, ListOptions, ReadOptions, ServedObject, WriteOptions};
use podium_api::{Pipeline, Status, Target, User};
use podium_restore::{Reference, Request, RestoreError};
use podium_types::{ObjectKey, object};
use serde_json::Value;

pub(crate) async fn send(pipeline: &Pipeline, request: Request<'_>) -> Result<Value, RestoreError> {
    perform(pipeline, request)
        .await
        .map_err(|status| RestoreError::Rejected { code: status.code, message: status.message })
}

pub(crate) fn find_target<'a>(
    pipeline: &Pipeline,
    object: Reference<'a>,
) -> Result<Target<'a>, Status> {
    let resources = pipeline.resources();
    let resource = resources
        .all()
        .find(|resource| resource.kind.name == object.kind)
        .ok_or_else(Status::no_such_resource)?;
    let namespace = if resource.namespaced() { object.namespace } else { "" };
    Ok(Target { name: object.name, ..Target::collection(resource.clone(), namespace) })
}

async fn perform(pipeline: &Pipeline, request: Request<'_>) -> Result<Value, Status> {
    let user = &User::admin();
    let find = |object| find_target(pipeline, object);
    Ok(match request {
        Request::Get(object) => {
            pipeline.get(user, &find(object)?, &ReadOptions::default()).await?.value()
        }
        Request::List(objects) => pipeline
            .list(user, &find(objects)?, &ListOptions::default())
            .await?
            .items
            .iter()
            .map(ServedObject::value)
            .collect(),
        Request::ListContents(namespace) => {
            let keys: Vec<ObjectKey> = pipeline
                .store()
                .local()
                .range("/registry/")
                .filter_map(|record| ObjectKey::parse(&record.key))
                .collect();
            let mut objects = Vec::new();
            for key in keys.iter().filter(|key| key.namespace == namespace) {
                objects.push(
                    pipeline
                        .get(user, &pipeline.target(key)?, &ReadOptions::default())
                        .await?
                        .value(),
                );
            }
            objects.into()
        }
        Request::Create { object, dry_run } => {
            let options = WriteOptions { restores: true, dry_run, ..WriteOptions::default() };
            pipeline
                .create(
                    user,
                    &find(Reference { name: "", ..Reference::from_object(object) })?,
                    object.clone().into(),
                    &options,
                )
                .await?
                .object
        }
        Request::Overwrite { object, entry } => {
            let options =
                WriteOptions { trash_entry: Some(entry.to_owned()), ..WriteOptions::default() };
            pipeline
                .update(
                    user,
                    &find(Reference::from_object(object))?,
                    object.clone().into(),
                    &options,
                )
                .await?
                .object
        }
        Request::UpdateStatus(object) => {
            let mut target = find(Reference::from_object(object))?;
            target.subresource = target.resource.subresource("status").cloned();
            pipeline
                .update(user, &target, object.clone().into(), &WriteOptions::default())
                .await?
                .object
        }
        Request::Patch(object, patch) => {
            pipeline
                .patch(user, &find(object)?, &Patch::Merge(patch.clone()), &WriteOptions::default())
                .await?
                .object
        }
        Request::Delete { object, propagation, entry } => {
            let options = DeleteOptions {
                uid: Some(object::uid(object).to_owned()),
                propagation: Some(propagation),
                trash_entry: entry.map(str::to_owned),
                ..DeleteOptions::default()
            };
            pipeline.delete(user, &find(Reference::from_object(object))?, &options).await?.object
        }
        Request::ForceDelete(pod) => {
            let uid = Some(object::uid(pod).to_owned());
            let options =
                DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };
            pipeline.delete(user, &find(Reference::from_object(pod))?, &options).await?.object
        }
        Request::ListTrash => pipeline.list_trash().await?,
        Request::ReadTrash(ids) => pipeline.read_trash_contents(ids).await?,
        Request::PurgeTrash(ids) => pipeline.purge_trash(Some(&ids.join(","))).await?.into(),
    })
}
