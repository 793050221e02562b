//! `podium image load` and `podium image unload`: container images that this host uploads to the machines, from
//! archives or pulled by name.
//!
//! Each machine gets the uncompressed file, and reads and checks it by itself. Nothing of it goes through the store.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_image::bundle::Bundle;
use podium_images::Reference;
use podium_init::Architecture;
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{MACHINES, Machine, list_machines};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, ClusterArgs, UploadProgress};
use crate::{output, progress};

mod local_store;
mod pull;

pub(crate) use pull::credentials as find_credentials;

/// Number of concurrent uploads. All of them pass through one API server.
const CONCURRENT_UPLOADS: usize = 16;
/// Response timeout. A machine sends nothing while it unpacks, which takes minutes per gigabyte under emulation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1800);

/// Options of `podium image load`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Image names (pulled on this host), `docker-daemon:IMAGE`, `containers-storage:IMAGE`, `docker save` or OCI archives, `-` for standard input, OCI layout directories or bundles.
    #[arg(value_name = "IMAGE|ARCHIVE")]
    archives: Vec<PathBuf>,
    /// Load a single image under this name.
    #[arg(long = "as", value_name = "IMAGE", requires = "archives")]
    called: Option<String>,
    #[command(flatten)]
    selection: MachineSelection,
}

/// Options of `podium image unload`.
#[derive(Debug, Args)]
pub(crate) struct UnloadArgs {
    /// Image name, as in a pod spec.
    image: String,
    #[command(flatten)]
    selection: MachineSelection,
}

#[derive(Debug, Args)]
pub(crate) struct MachineSelection {
    /// Comma-separated machine names. Defaults to all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    machines: Vec<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Open archives with their display names.
#[derive(Debug, Default)]
pub(crate) struct Archives(Vec<(String, Source)>);

#[derive(Debug)]
enum Source {
    /// An archive, from which each machine selects its platform.
    File(Arc<File>),
    /// An image from a store on this host, with its name. Podman would add `localhost/` to that.
    Stored(String, Arc<File>),
    /// An image in a registry, and its archive for this host's architecture if that has been pulled.
    Image(Reference, Option<Arc<File>>),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UnloadResponse {
    was_loaded: bool,
}

/// Responses by machine name.
type Responses<T> = Vec<(String, T)>;

/// A machine's list of loaded images.
#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadedImages {
    images: Vec<LoadedImage>,
}

#[derive(Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(default)]
struct LoadedImage {
    name: String,
    digest: String,
    bytes: u64,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    if options.called.is_some() && options.archives.len() > 1 {
        return Err(ExitReason::Usage.because("--as requires exactly one archive"));
    }
    let api = options.selection.cluster.api(dir)?;
    let machines = select_machines(&api, &options.selection.machines)?;
    let archives = Archives::open_lazily(&options.archives)?;
    let responses = match options.archives.is_empty() {
        true => request_all(&machines, |machine| api.read_as(&format_path(machine, None)))?,
        false => archives.send(&api, &machines, options.called.as_deref())?,
    };
    let (images, table) = list_images(&responses);
    output::print_result(&json!({"images": images}), table)
}

pub(crate) fn list_loaded(dir: &Path, selection: MachineSelection) -> anyhow::Result<()> {
    run(dir, &Options { archives: Vec::new(), called: None, selection })
}

/// Unpins a loaded image on the selected machines, so that it can be garbage-collected.
pub(crate) fn unload(
    dir: &Path,
    UnloadArgs { image, selection }: &UnloadArgs,
) -> anyhow::Result<()> {
    let api = selection.cluster.api(dir)?;
    let unload = |machine: &str| {
        let response = api.send("DELETE", &format_path(machine, Some(image)), &Value::Null)?;
        api::decode::<UnloadResponse>(&response)
    };
    let responses = request_all(&select_machines(&api, &selection.machines)?, unload)?;
    let unpinned = responses.iter().filter(|(_, response)| response.was_loaded);
    let unpinned: Vec<&str> = unpinned.map(|(machine, _)| machine.as_str()).collect();
    if unpinned.is_empty() {
        return Err(ExitReason::NotFound.because(format!(
            "{image} is not loaded; list the loaded images with `podium image list`"
        )));
    }
    let summary =
        format!("{image} is unpinned on {} and can be garbage-collected", unpinned.join(", "));
    output::print_result(&json!({"image": image, "machines": unpinned}), summary)
}

/// Loads the only image of an archive onto all machines, under this name.
pub(crate) fn load_as(api: &Api, archive: &Path, image: &str) -> anyhow::Result<()> {
    let archives = Archives(vec![(image.to_owned(), Source::File(Arc::new(File::open(archive)?)))]);
    archives.send(api, &select_machines(api, &[])?, Some(image)).map(drop)
}

/// Unpins the loaded images whose names match. A machine that does not respond keeps its images until the next time.
pub(crate) fn unload_matching(api: &Api, matches: impl Fn(&str) -> bool + Sync) {
    let unload = |machine: &str| {
        let loaded: LoadedImages = api.read_as(&format_path(machine, None))?;
        for image in loaded.images.iter().filter(|image| matches(&image.name)) {
            api.send("DELETE", &format_path(machine, Some(&image.name)), &Value::Null)?;
        }
        Ok(())
    };
    if let Err(error) =
        select_machines(api, &[]).and_then(|machines| request_all(&machines, unload))
    {
        progress::note(format!("podium: warning: cannot unpin old images: {error:#}"));
    }
}

impl Archives {
    /// Opens the archives for a local cluster that has not started yet. Images are pulled now, so that a wrong name
    /// fails early.
    pub(crate) fn open(paths: &[PathBuf]) -> anyhow::Result<Self> {
        Self::open_all(paths, true)
    }

    /// Opens the archives. An image is pulled only once the machines' architectures are known.
    fn open_lazily(paths: &[PathBuf]) -> anyhow::Result<Self> {
        Self::open_all(paths, false)
    }

    fn open_all(paths: &[PathBuf], should_pull_now: bool) -> anyhow::Result<Self> {
        let mut sources = Vec::new();
        for path in paths {
            let name = path.display().to_string();
            if let Some(source) =
                Source::open(path, should_pull_now).with_context(|| name.clone())?
            {
                sources.push((name, source));
            }
        }
        Ok(Self(sources))
    }

    /// Loads the archives onto all machines of a newly started cluster.
    pub(crate) fn load(&self, api: impl FnOnce() -> anyhow::Result<Api>) -> anyhow::Result<()> {
        if !self.0.is_empty() {
            let api = api()?;
            let responses = self.send(&api, &select_machines(&api, &[])?, None)?;
            let (_, table) = list_images(&responses);
            progress::note(table);
        }
        Ok(())
    }

    /// Uploads each archive to every machine, optionally under a new name.
    fn send(
        &self,
        api: &Api,
        machines: &[String],
        new_name: Option<&str>,
    ) -> anyhow::Result<Responses<LoadedImages>> {
        let mut responses = Vec::new();
        for (name, source) in &self.0 {
            let files = source.files(api, machines).with_context(|| name.clone())?;
            let own_name =
                if let Source::Stored(image, _) = source { Some(image.as_str()) } else { None };
            let new_name = new_name.or(own_name);
            let upload_progress = UploadProgress::default();
            let send_to = |machine: &str| {
                upload(api, &format_path(machine, new_name), &files[machine], &upload_progress)
            };
            let send = || request_all(machines, send_to);
            let sent = progress::during(&format!("uploading {name}"), send);
            responses.extend(sent.with_context(|| name.clone())?);
        }
        Ok(responses)
    }
}

impl Source {
    /// Opens an archive, or parses an image name, which `should_pull_now` pulls for this host's architecture. Returns
    /// `None` for a bundle without images.
    fn open(path: &Path, should_pull_now: bool) -> anyhow::Result<Option<Self>> {
        if let Some((image, file)) = local_store::export(path)? {
            return Ok(Some(Self::Stored(image, Arc::new(file))));
        }
        if let Some(image) = pull::reference(path) {
            let archive =
                if should_pull_now { Some(pull(&image, Architecture::HOST.name())?) } else { None };
            return Ok(Some(Self::Image(image, archive)));
        }
        let archive = progress::during(&format!("reading {}", path.display()), || open(path))?;
        Ok(archive.map(|file| Self::File(Arc::new(file))))
    }

    /// Returns each machine's archive. An image is pulled once for each architecture.
    fn files<'a>(
        &self,
        api: &Api,
        machines: &'a [String],
    ) -> anyhow::Result<BTreeMap<&'a str, Arc<File>>> {
        let names = machines.iter().map(String::as_str);
        let (image, host_archive) = match self {
            Self::File(file) | Self::Stored(_, file) => {
                return Ok(names.map(|name| (name, Arc::clone(file))).collect());
            }
            Self::Image(image, host_archive) => (image, host_archive.clone()),
        };
        let mut pulled =
            BTreeMap::from_iter(host_archive.map(|file| (Architecture::HOST.to_string(), file)));
        let mut files = BTreeMap::new();
        for name in names {
            let machine: Machine = api.read_as(&format!("{MACHINES}/{}", escaped(name)))?;
            let architecture = machine.status.architecture.as_str();
            ensure!(!architecture.is_empty(), "{name} has not reported its architecture yet");
            if !pulled.contains_key(architecture) {
                let file = pull(image, architecture).with_context(|| format!("for {name}"))?;
                pulled.insert(architecture.to_owned(), file);
            }
            files.insert(name, Arc::clone(&pulled[architecture]));
        }
        Ok(files)
    }
}

fn pull(image: &Reference, architecture: &str) -> anyhow::Result<Arc<File>> {
    let pull = || pull::archive(image, architecture);
    let pulled = progress::during(&format!("pulling {image} for {architecture}"), pull);
    pulled.map(Arc::new).context("cannot pull it; for an image on this computer, write docker-daemon: or containers-storage: before its name")
}

/// Opens the source as a single archive of known length. A bundle may have no images.
fn open(path: &Path) -> anyhow::Result<Option<File>> {
    if Bundle::is_in(path) {
        return Bundle::open(path)?.containers.map_or(Ok(None), |layout| open(&layout));
    }
    if path.is_file() {
        return decompress(File::open(path)?).map(Some);
    }
    let mut file = tempfile::tempfile()?;
    if path == Path::new("-") {
        std::io::copy(&mut std::io::stdin().lock(), &mut file)?;
    } else if path.is_dir() {
        ensure!(
            path.join("index.json").is_file(),
            "the directory is not an OCI layout: it has no index.json"
        );
        let mut archive = tar::Builder::new(&mut file);
        // Machines do not support sparse tar entries.
        archive.sparse(false);
        archive.append_path_with_name(path.join("index.json"), "index.json")?;
        archive.append_dir_all("blobs", path.join("blobs"))?;
        archive.finish()?;
    } else {
        std::io::copy(&mut File::open(path)?, &mut file)?;
    }
    decompress(file).map(Some)
}

/// Unpacks a gzip or zstd file into a temporary one. Returns any other file as it is.
fn decompress(mut file: File) -> anyhow::Result<File> {
    let mut magic = [0; 4];
    file.read_at(&mut magic, 0)?;
    file.rewind()?;
    let mut decoder: Box<dyn Read> = match magic {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(file)?),
        _ => return Ok(file),
    };
    let mut unpacked = tempfile::tempfile()?;
    std::io::copy(&mut decoder, &mut unpacked).context("cannot decompress the archive")?;
    Ok(unpacked)
}

/// Returns the named machines, or by default all approved ones.
fn select_machines(api: &Api, named: &[String]) -> anyhow::Result<Vec<String>> {
    if !named.is_empty() {
        return Ok(named.to_vec());
    }
    let machines = list_machines(api)?;
    let approved = machines.into_iter().filter(|machine| machine.spec.newcomer.is_none());
    Ok(approved.map(|machine| machine.metadata.name).collect())
}

fn format_path(machine: &str, image: Option<&str>) -> String {
    let query = image.map(|name| format!("?name={}", escaped(name))).unwrap_or_default();
    format!("{MACHINES}/{}/containerimages{query}", escaped(machine))
}

/// Sends a request to every machine, even if some fail. The error lists each failure.
fn request_all<T: Send>(
    machines: &[String],
    request: impl Fn(&str) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Responses<T>> {
    let request = &request;
    let mut responses = Vec::new();
    let mut failures = Vec::new();
    for batch in machines.chunks(CONCURRENT_UPLOADS) {
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                batch.iter().map(|machine| scope.spawn(move || request(machine))).collect();
            for (machine, thread) in batch.iter().zip(threads) {
                match thread.join().unwrap_or_else(|_| Err(anyhow!("the request thread panicked")))
                {
                    Ok(response) => responses.push((machine.clone(), response)),
                    Err(error) => failures.push((machine, error)),
                }
            }
        });
    }
    let Some((_, first)) = failures.first() else { return Ok(responses) };
    let mut lines = vec![format!("{} of {} machines failed", failures.len(), machines.len())];
    lines.extend(failures.iter().map(|(machine, error)| format!("  {machine}: {error:#}")));
    Err(ExitReason::of(first).because(lines.join("\n")))
}

/// Uploads an image archive to a machine's API `path`, and returns the images that the machine has loaded from it.
fn upload(
    api: &Api,
    path: &str,
    file: &File,
    upload_progress: &UploadProgress,
) -> anyhow::Result<LoadedImages> {
    let response = api.upload(path, file, RESPONSE_TIMEOUT, upload_progress)?;
    api::decode(&api::json(&response)?)
}

/// Lists each image with the machines that have it, as JSON and as text.
fn list_images(responses: &[(String, LoadedImages)]) -> (Vec<Value>, String) {
    let mut machines_by_image = BTreeMap::<&LoadedImage, Vec<&str>>::new();
    for (machine, loaded) in responses {
        for image in &loaded.images {
            machines_by_image.entry(image).or_default().push(machine);
        }
    }
    let width = machines_by_image.keys().map(|image| image.name.len()).max().unwrap_or_default();
    let mut images = Vec::new();
    let mut lines = Vec::new();
    for (LoadedImage { name, digest, bytes }, machines) in machines_by_image {
        let hash = digest.trim_start_matches("sha256:");
        let mebibytes = bytes.div_ceil(1 << 20);
        lines.push(format!(
            "{name:width$}  {hash:.12}  {mebibytes:>5} MiB  on {}",
            machines.join(", ")
        ));
        images.push(json!({"name": name, "digest": digest, "bytes": bytes, "machines": machines}));
    }
    let table = if lines.is_empty() { "no image is loaded".to_owned() } else { lines.join("\n") };
    (images, table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_continues_after_failures_and_names_machines() {
        let machines: Vec<String> =
            (1..=CONCURRENT_UPLOADS + 1).map(|number| format!("n{number}")).collect();
        let full = |machine: &str| match machine {
            "n2" | "n17" => Err(ExitReason::Trouble.because("it is off")),
            _ => Ok(Value::Null),
        };
        let error = request_all(&machines, full).expect_err("two fail");
        assert_eq!(error.to_string(), "2 of 17 machines failed\n  n2: it is off\n  n17: it is off");
        assert_eq!(ExitReason::of(&error), ExitReason::Trouble);
    }

    #[test]
    fn name_with_two_digests_gets_two_rows() {
        let has = |machine: &str, digest: &str| {
            (
                machine.to_owned(),
                api::decode(&json!({"images": [{"name": "app:1", "digest": digest, "bytes": 1}]}))
                    .unwrap(),
            )
        };
        let (_, table) =
            list_images(&[has("n1", "sha256:aa"), has("n2", "sha256:bb"), has("n3", "sha256:aa")]);
        assert_eq!(table, "app:1  aa      1 MiB  on n1, n3\napp:1  bb      1 MiB  on n2");
    }

    #[test]
    fn oci_layout_is_sent_as_archive() {
        let layout = tempfile::tempdir().expect("a folder");
        assert!(open(layout.path()).is_err(), "it is none yet");
        std::fs::create_dir_all(layout.path().join("blobs/sha256")).expect("a folder");
        for name in ["index.json", "blobs/sha256/ab"] {
            std::fs::write(layout.path().join(name), name).expect("written");
        }
        let mut file = open(layout.path()).expect("read").expect("an archive");
        std::io::Seek::rewind(&mut file).expect("a file");
        let again = tempfile::tempdir().expect("a folder");
        tar::Archive::new(file).unpack(again.path()).expect("an archive");
        for name in ["index.json", "blobs/sha256/ab"] {
            assert_eq!(std::fs::read_to_string(again.path().join(name)).expect("there"), name);
        }
    }

    #[test]
    fn compressed_archives_read_like_plain_ones() {
        let mut gzip = Vec::new();
        flate2::read::GzEncoder::new(&b"archive"[..], flate2::Compression::fast())
            .read_to_end(&mut gzip)
            .unwrap();
        let source = tempfile::NamedTempFile::new().unwrap();
        for bytes in
            [b"archive".to_vec(), zstd::encode_all(&b"archive"[..], 1).unwrap(), gzip.clone()]
        {
            std::fs::write(&source, bytes).unwrap();
            let mut opened = open(source.path()).unwrap().unwrap();
            opened.rewind().unwrap();
            assert_eq!(std::io::read_to_string(opened).unwrap(), "archive");
        }
        std::fs::write(&source, &gzip[..12]).unwrap();
        assert_eq!(open(source.path()).unwrap_err().to_string(), "cannot decompress the archive");
    }
}
