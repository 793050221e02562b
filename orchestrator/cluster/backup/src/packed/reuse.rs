//! Finds what a new backup can reuse: the chunks and pages of the previous backup, and the packs of unfinished ones.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use super::catalog::Catalog;
use super::index::{Location, SharedIndex};
use super::pack::Header;
use super::page::{HashedPage, Page, to_size};
use super::{ChunkId, HASHES, PAGES};
use crate::Repository;
use crate::error::{BackupError, ignore_damage};
use crate::format::{BackupManifest, ContentId, Layout, encode, revision_of};

pub(super) struct Reusable {
    pub(super) catalog: Catalog,
    pub(super) index: SharedIndex,
    /// The IDs of the previous backup's pages, by hash.
    pub(super) pages: BTreeMap<ContentId, ContentId>,
    /// Empty if there is none.
    pub(super) previous: BackupManifest,
}

/// What one page contributes.
#[derive(Default)]
struct PageContents {
    /// Set if the page and its hashes are both stored.
    id: Option<ContentId>,
    chunks: Vec<(ChunkId, Location)>,
}

impl Reusable {
    /// Indexes the chunks and pages that a backup at `revision` need not upload again: those of the previous backup,
    /// and the chunks of the packs that unfinished backups have uploaded since.
    pub(super) async fn load(repository: &Repository, revision: u64) -> Result<Self, BackupError> {
        let (previous, catalog) = tokio::try_join!(
            find_previous(repository, revision),
            Catalog::load(&*repository.store)
        )?;
        let index = SharedIndex::new(repository);
        let concurrency = repository.reader().concurrency();
        let mut pages = BTreeMap::new();
        if previous.layout == Layout::Packed {
            let mut loaded = stream::iter(previous.list_pages())
                .map(|id| load_page(repository, &catalog, id))
                .buffered(concurrency);
            while let Some(contents) = loaded.try_next().await? {
                pages.extend(contents.id.map(|id| (id.with_revision(0), id)));
                index.extend(contents.chunks).await?;
            }
        }
        let first = catalog.packs.partition_point(|pack| pack.id.revision <= previous.revision);
        let end = catalog.packs.partition_point(|pack| pack.id.revision <= revision);
        let unfinished =
            stream::iter(first..end).map(|number| load_pack(repository, &catalog, number));
        unfinished.buffered(concurrency).try_for_each(|chunks| index.extend(chunks)).await?;
        index.optimize().await?;
        Ok(Self { catalog, index, pages, previous })
    }
}

/// Finds the latest readable backup before `revision`. Later ones are another cluster's.
async fn find_previous(
    repository: &Repository,
    revision: u64,
) -> Result<BackupManifest, BackupError> {
    let reader = repository.reader();
    let mut names = reader.names().await?;
    names.retain(|name| revision_of(name) < Some(revision));
    while let Some(name) = names.pop() {
        match reader.root(Some(&name)).await {
            // A later release wrote it before a rollback.
            Err(BackupError::Unknown(_)) => {}
            Err(error) if error.is_damage() => {}
            root => return root,
        }
    }
    Ok(BackupManifest::default())
}

/// Lists the reusable chunks of a page (an index of chunks) of the previous backup. A page is stored twice, with and
/// without its chunks' hashes, so damage to either copy is tolerated. The result has the page's ID only if the page
/// itself can be reused.
async fn load_page(
    repository: &Repository,
    catalog: &Catalog,
    id: ContentId,
) -> Result<PageContents, BackupError> {
    let reader = repository.reader();
    let name = id.name_under(PAGES);
    let (page, hashed) = tokio::join!(
        reader.decode::<Page>(name.clone()),
        reader.decode::<HashedPage>(id.name_under(HASHES))
    );
    let page = ignore_damage(page)?;
    let mut contents = PageContents::default();
    let Some(hashed) = ignore_damage(hashed)? else {
        // The packs' headers have the hashes too, at one request for each.
        for group in page.map(|page| page.groups).unwrap_or_default() {
            let Some(number) = catalog.find(group.pack) else { continue };
            let slots: Vec<u16> = group.list_chunks().map(|(slot, _)| slot).collect();
            let mut chunks = load_pack(repository, catalog, number).await?;
            chunks.retain(|(_, location)| slots.binary_search(&location.slot).is_ok());
            contents.chunks.extend(chunks);
        }
        return Ok(contents);
    };
    if page.is_none() {
        // This also repairs the older backups that share the page.
        repository
            .store
            .put(&name, repository.key.seal(&name, &encode(&hashed.page), false).into())
            .await?;
    }
    contents.id = Some(id);
    let mut hashes = hashed.chunks.into_iter();
    for group in &hashed.page.groups {
        let chunks: Vec<_> = group.list_chunks().zip(&mut hashes).collect();
        let Some(number) = catalog.find_complete(group) else { continue };
        contents.chunks.extend(
            chunks
                .into_iter()
                .map(|((slot, _), (id, size))| (id, Location { pack: number as u32, slot, size })),
        );
    }
    Ok(contents)
}

/// Lists the chunks of a pack, or none if it is damaged or truncated.
async fn load_pack(
    repository: &Repository,
    catalog: &Catalog,
    number: usize,
) -> Result<Vec<(ChunkId, Location)>, BackupError> {
    let pack = catalog.packs[number];
    let mut chunks = Vec::new();
    let Some(header) = ignore_damage(Header::fetch(repository.reader(), pack.id).await)? else {
        return Ok(chunks);
    };
    for (slot, chunk) in header.0.into_iter().enumerate() {
        let Some(chunk) = chunk else { continue };
        // A size of 0 means that the listing gave none.
        let is_truncated = (1..chunk.range.end).contains(&(pack.bytes as usize));
        if pack.is_damaged || is_truncated {
            return Ok(Vec::new());
        }
        chunks.push((
            chunk.id,
            Location { pack: number as u32, slot: slot as u16, size: to_size(chunk.range.len()) },
        ));
    }
    Ok(chunks)
}
