//! Executes a request and returns its response as a future, for the etcd API and for the node's own requests.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::BoxFuture;
use kv_client::protocol::{Reason, Refusal};
use parking_lot::{Mutex, MutexGuard};
use raft_core::node::Submitted;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use crate::service::cancellation::Withdrawal;
use crate::service::reply::{CallId, Reply, ReplySink, ServiceResponse};
use crate::service::request::Request;
use crate::service::{Client, Service, Trace};

/// Receives the response to a single request.
struct Call {
    state: Mutex<State>,
    client: Arc<Client>,
    withdrawal: Option<Withdrawal>,
}

struct State {
    /// Delivers the response, or `timeout_refusal` if the service drops the request.
    sender: Option<oneshot::Sender<Result<ServiceResponse, Refusal>>>,
    timeout_refusal: Refusal,
}

impl Call {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            drop(sender.send(Err(self.timeout_refusal.clone())));
        }
    }
}

impl ReplySink for Call {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_awaited(&self, _call: CallId) -> bool {
        !self.withdrawal.as_ref().is_some_and(Withdrawal::has_happened)
            && self.state().sender.as_ref().is_some_and(|sender| !sender.is_closed())
    }

    fn ended(&self, _call: CallId) -> BoxFuture<'_, ()> {
        match &self.withdrawal {
            Some(withdrawal) => Box::pin(withdrawal.happened()),
            None => Box::pin(poll_fn(|context| match &mut self.state().sender {
                Some(sender) => sender.poll_closed(context),
                None => Poll::Ready(()),
            })),
        }
    }

    fn needs_outcome(&self) -> bool {
        self.withdrawal.is_some()
    }

    fn respond(&self, _call: CallId, mut response: ServiceResponse) {
        response.data = self.client.memory.charge_response(response.data);
        if let Some(sender) = self.state().sender.take() {
            // The send fails if the caller has stopped waiting, which is harmless.
            drop(sender.send(Ok(response)));
        }
    }

    fn set_timeout_refusal(&self, _call: CallId, refusal: Refusal) {
        self.state().timeout_refusal = refusal;
    }
}

impl Service {
    /// Executes a request. The returned future waits for the response until the deadline of the request, and dropping it
    /// cancels the request. If `client` has no memory for the response to a read, the service refuses the read with
    /// [`Refusal::Busy`].
    pub(crate) fn call(
        self: &Arc<Self>,
        mut request: Request,
        client: &Arc<Client>,
        trace: Option<Trace>,
        withdrawal: Option<Withdrawal>,
    ) -> impl Future<Output = ServiceResponse> + use<> {
        let (sender, mut receiver) = oneshot::channel();
        let deadline = request.context.deadline;
        let memory = request.take_memory_of_change();
        let state = State { sender: Some(sender), timeout_refusal: request.timeout_refusal() };
        let call = Arc::new(Call { state: Mutex::new(state), client: Arc::clone(client), withdrawal });
        let pending = Arc::downgrade(&call);
        let is_late = request.is_change() && request.context.started_at >= deadline;
        let submitted = if is_late || !call.is_awaited(CallId(0)) {
            call.set_timeout_refusal(CallId(0), Refusal::NotApplied(Reason::DeadlinePassed));
            Submitted::done()
        } else {
            self.perform(request, Reply::new(call, CallId(0), deadline).with_trace(trace))
        };
        let service = Arc::clone(self);
        async move {
            let _memory = memory;
            let response = async {
                submitted.await;
                (&mut receiver).await
            };
            let response = timeout_at(deadline, response).await;
            let response = match response {
                Ok(response) => response.ok(),
                Err(_elapsed) => match pending.upgrade() {
                    Some(call) => Some(Err(call.state().timeout_refusal.clone())),
                    None => receiver.await.ok(),
                },
            };
            response
                .expect("a call sends before it is dropped")
                .unwrap_or_else(|refusal| service.refused(refusal))
        }
    }
}
