//! Handler on a voter (control-plane machine) for the API calls of worker nodes. [`super::watch_server`] serves their
//! watches.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_api::node_watch::{self, FeedError, NodeDetail, NodeWatches};
use podium_api::panics::COMPONENT;
use podium_api::pipeline::{Input, ReadOptions};
use podium_api::{Pipeline, Status, User};
use podium_bootstrap::MemberList;
use podium_peer::frame::{self, FrameError};
use podium_store::StoreError;
use podium_types::ObjectKey;
use podium_types::panic_containment::contain_future;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::timeout;

use super::concurrency::ConcurrencyLimit;
use super::watch_server::stream_watch;
use super::wire::{
    BUSY, FRAME_BYTES, STREAM_TIMEOUT, VoterResponse, WorkerRequest, parse_subresource,
};
use podium_api::step_executor;

/// Maximum number of nodes' API calls served concurrently. It equals two commit batches of the store, which bounds the
/// delay for users' writes.
const CALLS: usize = 128;
/// Maximum time that a call waits in the queue. It is rejected before its node would time out and resend it.
const CALL_WAIT: Duration = Duration::from_secs(10);
/// Maximum concurrent transfers of large watch batches, enough to fill a link while some wait for flow control.
const TRANSFERS: usize = 32;

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The node disconnected or sent a malformed frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The watch could not be started.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The watch stream ended.
    #[error(transparent)]
    Feed(#[from] FeedError),
}

/// Issues API client certificates to nodes.
pub trait NodeCertSigner: Send + Sync {
    /// Issues a PEM certificate for a request (PKCS#10, DER) from the named node, authenticated by `key`. An error is
    /// sent to the node.
    fn certify_node(&self, node: &str, key: &[u8], request: &[u8]) -> Result<String, String>;
}

/// Serves the watches and API calls of nodes, on a voter (control-plane machine).
#[derive(Clone)]
pub struct NodeService {
    /// The API pipeline that serves watches and calls.
    pub pipeline: Pipeline,
    /// The Raft membership, from which nodes learn the trusted voters and their own role.
    pub members: watch::Receiver<MemberList>,
    /// Issues node client certificates.
    pub authority: Arc<dyn NodeCertSigner>,
    /// The nodes' watch streams.
    pub watches: NodeWatches,
    calls: ConcurrencyLimit,
    pub(super) transfers: ConcurrencyLimit,
}

impl NodeService {
    /// Starts the watch dispatcher, which is idle until a node subscribes.
    #[must_use]
    pub fn start(
        pipeline: Pipeline,
        members: watch::Receiver<MemberList>,
        authority: Arc<dyn NodeCertSigner>,
    ) -> Self {
        let feeds = NodeWatches::new(&pipeline);
        podium_tasks::spawn(feeds.clone().run(tokio::time::sleep));
        let calls = ConcurrencyLimit::new(CALLS);
        let transfers = ConcurrencyLimit::new(TRANSFERS);
        Self { pipeline, members, authority, watches: feeds, calls, transfers }
    }
}

/// An authenticated node.
#[derive(Clone, Debug)]
pub struct AuthenticatedNode {
    /// The node's name.
    pub node: String,
    /// The public key.
    pub key: Vec<u8>,
    /// The source address of the connection.
    pub address: Option<IpAddr>,
}

/// Serves a node session until it ends. The session has a dedicated connection, as with older workers.
pub async fn serve<S>(
    stream: S,
    service: &NodeService,
    peer: &AuthenticatedNode,
) -> Result<(), ServeError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    serve_with_detail(NodeDetail::Whole, stream, service, peer).await
}

/// Serves one node session until it ends.
pub(crate) async fn serve_with_detail(
    detail: NodeDetail,
    mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    service: &NodeService,
    peer: &AuthenticatedNode,
) -> Result<(), ServeError> {
    loop {
        // No time limit: a node keeps sessions for its next call.
        let request = match frame::read(&mut stream, FRAME_BYTES).await {
            Err(FrameError::Closed) => return Ok(()),
            read => postcard::from_bytes(&read?).map_err(FrameError::from)?,
        };
        // Box the handlers, because tens of thousands of sessions are idle.
        let response = match request {
            WorkerRequest::Follow | WorkerRequest::Resume => {
                let resumes = request == WorkerRequest::Resume;
                return Box::pin(stream_watch(stream, service, &peer.node, detail, resumes)).await;
            }
            WorkerRequest::Members => VoterResponse::Members(service.members.borrow().clone()),
            request => contain_future(COMPONENT, Box::pin(handle_limited(request, service, peer)))
                .await
                .unwrap_or_else(|panic| refused(Status::panicked(&panic))),
        };
        frame::send(&mut stream, &response, STREAM_TIMEOUT).await?;
    }
}

async fn handle_limited(
    request: WorkerRequest,
    service: &NodeService,
    peer: &AuthenticatedNode,
) -> VoterResponse {
    match timeout(CALL_WAIT, service.calls.next()).await {
        Ok(permit) => permit.run(Box::pin(handle(request, service, peer))).await,
        Err(_) => VoterResponse::Refused {
            code: 429,
            reason: "TooManyRequests".to_owned(),
            message: BUSY.to_owned(),
        },
    }
}

/// Answers one request of a worker, with the permissions of its node.
async fn handle(
    call: WorkerRequest,
    service: &NodeService,
    peer: &AuthenticatedNode,
) -> VoterResponse {
    let pipeline = &service.pipeline;
    let user = User::node(&peer.node, peer.address);
    match call {
        WorkerRequest::Get { key } => get(pipeline, &user, &key.into()).await,
        WorkerRequest::Certify { request } => certify(&*service.authority, peer, &request),
        WorkerRequest::Token { account, request } => {
            issue_token(pipeline, &user, &account.into(), &request).await
        }
        WorkerRequest::Lenders { image } => {
            VoterResponse::Names(node_watch::lenders(&pipeline.store().local(), &peer.node, &image))
        }
        call => execute(pipeline, &user, call).await,
    }
}

async fn get(pipeline: &Pipeline, user: &User, key: &ObjectKey) -> VoterResponse {
    let target = match pipeline.target(key) {
        Ok(target) => target,
        Err(status) => return refused(status),
    };
    match pipeline.get(user, &target, &ReadOptions::default()).await {
        Ok(served) => VoterResponse::Object(Some(served.brief_json())),
        Err(status) if status.is_not_found() => VoterResponse::Object(None),
        Err(status) => refused(status),
    }
}

/// Issues a token for a ServiceAccount. `request` is a TokenRequest in JSON.
async fn issue_token(
    pipeline: &Pipeline,
    user: &User,
    account: &ObjectKey,
    request: &[u8],
) -> VoterResponse {
    let request = match serde_json::from_slice(request) {
        Ok(request) => request,
        Err(error) => {
            return refused(Status::bad_request(format!("invalid TokenRequest: {error}")));
        }
    };
    match step_executor::token(pipeline, user, account, request).await {
        Ok(response) => VoterResponse::Object(Some(response.to_string().into())),
        Err(status) => refused(status),
    }
}

fn certify(
    authority: &dyn NodeCertSigner,
    peer: &AuthenticatedNode,
    request: &[u8],
) -> VoterResponse {
    let AuthenticatedNode { node, key, .. } = peer;
    match authority.certify_node(node, key, request) {
        Ok(certificate) => {
            tracing::info!(%node, "issued a new client certificate to a node");
            VoterResponse::Certified(certificate)
        }
        Err(reason) => refused(Status::bad_request(reason)),
    }
}

async fn execute(pipeline: &Pipeline, user: &User, call: WorkerRequest) -> VoterResponse {
    match apply_write(pipeline, user, call).await {
        Ok(revision) => VoterResponse::Done { revision },
        Err(status) => refused(status),
    }
}

async fn apply_write(pipeline: &Pipeline, user: &User, call: WorkerRequest) -> Result<u64, Status> {
    match call {
        // Most calls are pod status updates. Passing bytes parses them once; converting to a step would parse them
        // twice and copy them.
        WorkerRequest::Update { key, subresource, object } => {
            let subresource = parse_subresource(subresource)?;
            step_executor::update(pipeline, user, &key.into(), subresource, Input::Json(object))
                .await
        }
        call => step_executor::execute_step(pipeline, user, call.step()?).await,
    }
}

fn refused(status: Status) -> VoterResponse {
    podium_api::client::ApiError::from(status).into()
}
