//! Calls that configure webhooks and the exposure of metrics.

use std::time::Duration;

use tidewater_proto::meta_client::CallTimeouts;

use crate::{Cluster, MetaError, rpc};

/// Longer than the leader waits for a receiver.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

super::service_calls! {
    health_client::HealthClient:
    /// Sets or removes a webhook.
    set_webhook(SetWebhookRequest) -> Empty;
    /// Lists the webhooks, with the results of the leader's requests to them.
    list_webhooks(ListWebhooksRequest) -> ListWebhooksReply;
    /// Makes the hosts that join from now on serve their metrics to the network.
    expose_metrics(Empty) -> Empty;
}

#[doc(hidden)]
impl Cluster {
    /// Has the leader send a test to a webhook. The reply says whether the receiver has accepted it.
    ///
    /// # Errors
    ///
    /// Fails if the leader rejects the request or does not answer in time.
    pub async fn test_webhook(
        &self,
        request: rpc::TestWebhookRequest,
    ) -> Result<rpc::TestWebhookReply, MetaError> {
        // This finds the leader with the usual timeouts, so that a dead node does not use up the long attempt.
        self.list_webhooks(rpc::ListWebhooksRequest::default()).await?;
        let call = |channel| {
            let request = request.clone();
            async move { rpc::health_client::HealthClient::new(channel).test_webhook(request).await }
        };
        let timeouts = CallTimeouts { per_try: TEST_TIMEOUT, total: TEST_TIMEOUT };
        self.meta.call_service(timeouts, call).await
    }
}
