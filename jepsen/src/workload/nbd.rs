//! Registers over NBD, through a gateway that may die and come back.

use std::time::Duration;

use tidewater_client::{Cluster, rpc};
use tidewater_launcher::nbd_client::{NbdClient, NbdError};

use super::{Failure, Gateway, Registers};
use crate::{content::Layout, history::RegisterValue};

/// A gateway answers within this time, or its connection is given up. Longer than the gateway's own
/// time for an operation.
const TIMEOUT: Duration = Duration::from_secs(40);
const META_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to an export, made when it is needed.
pub(super) struct Connection<'a> {
    gateway: &'a Gateway<'a>,
    endpoints: &'a [String],
    export: &'static str,
    layout: Layout,
    client: Option<NbdClient>,
    session: Option<u64>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(
        gateway: &'a Gateway<'a>,
        endpoints: &'a [String],
        export: &'static str,
        layout: Layout,
    ) -> Self {
        Self { gateway, endpoints, export, layout, client: None, session: None }
    }

    /// Acts as the operator. A gateway in another namespace knows only the workers' address, and they cache nothing.
    fn forget_stale_clients(&self) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let cluster =
                Cluster::builder().endpoints(self.endpoints).timeout(META_TIMEOUT).build()?;
            let request = rpc::ListClientsRequest { volume: self.export.to_owned() };
            let marks = cluster.list_clients(request).await?.marks;
            for mark in marks.into_iter().filter(|mark| mark.state() != rpc::ClientState::Current) {
                let request = rpc::ForgetClientRequest { volume: mark.volume, client: mark.client };
                cluster.forget_client(request).await?;
            }
            Ok(())
        })
    }

    fn run<T>(
        &mut self,
        job: impl FnOnce(&mut NbdClient) -> Result<T, NbdError>,
    ) -> Result<T, Failure> {
        let mut client = self.client.take().ok_or_else(|| not_connected(&"no connection"))?;
        let result = job(&mut client);
        // A connection that is fenced, or that the gateway takes for a stale one, fails every further request.
        if result.is_ok() {
            self.client = Some(client);
        }
        // An NBD error does not say whether the operation happened.
        result.map_err(|error| Failure { maybe: true, fenced: false, text: error.to_string() })
    }
}

/// A failure that occurred before any request was sent.
fn not_connected(why: &dyn ToString) -> Failure {
    Failure { maybe: false, fenced: false, text: why.to_string() }
}

impl Registers for Connection<'_> {
    fn session(&mut self) -> Result<Option<u64>, Failure> {
        if self.client.is_none() {
            let session = self.gateway.session();
            let client = NbdClient::connect(self.gateway.address, self.export, TIMEOUT);
            if matches!(client, Err(NbdError::Refused { .. })) {
                // The next refusal repeats a failed attempt.
                drop(self.forget_stale_clients());
            }
            let client = client.map_err(|error| not_connected(&error))?;
            if !self.gateway.has_attached(session) {
                return Err(not_connected(&"the gateway was just restarted"));
            }
            self.session = session;
            self.client = Some(client);
        }
        Ok(self.session)
    }

    fn read(&mut self, first: u64, span: u32) -> Result<Vec<RegisterValue>, Failure> {
        let layout = self.layout;
        let mut data = vec![0; layout.bytes(span)];
        self.run(|client| client.read(layout.offset(first), &mut data))?;
        Ok(layout.values(first, &data))
    }

    fn write(&mut self, first: u64, span: u32, value: RegisterValue) -> Result<(), Failure> {
        let layout = self.layout;
        self.run(|client| {
            client.write(layout.offset(first), &layout.fill(first, span, value), false)
        })
    }

    fn cas(&mut self, _: u64, _: RegisterValue, _: RegisterValue) -> Result<bool, Failure> {
        unreachable!("NBD has no compare-and-write, and its workload asks for none")
    }

    fn zero(&mut self, _: u64, _: u32, _: bool) -> Result<(), Failure> {
        unreachable!("the workloads over NBD zero nothing")
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.run(NbdClient::flush)
    }
}
