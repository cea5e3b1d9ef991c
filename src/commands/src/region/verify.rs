//! Checks that the leader is where a region command has promised it, and moves it if it is not.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Client, Request, show::write_region, to_failure};
use orrery_cli::{client::interrupted, failure::Failure};
use orrery_proto::region::{
    Account, RegionsFailoverRequest, RegionsShowRequest, RegionsShowResponse,
};

/// Time after which no further attempt begins. Members of a new cluster need a few seconds before
/// they can take over.
const TIMEOUT: Duration = Duration::from_secs(8);

const POLL: Duration = Duration::from_millis(200);

/// Where the leader must be when a command succeeds.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Placement {
    InWriteRegion,
    Outside(String),
}

impl Placement {
    /// Returns `None` for requests that promise nothing about the leader. They must also work while
    /// the write region is down, or waits for its failback.
    pub(super) fn promised_by(request: &Request) -> Option<Placement> {
        match request {
            Request::SetPriorities(_) | Request::Failover(_) => Some(Placement::InWriteRegion),
            Request::Configure(it) => {
                (!it.locations.is_empty()).then_some(Placement::InWriteRegion)
            }
            Request::Offline(request) => Some(Placement::Outside(request.location_name.clone())),
            Request::Remove(region) => Some(Placement::Outside(region.clone())),
            Request::List | Request::Online(_) | Request::Add(_) => None,
        }
    }

    /// Waits until the leader is in place under `policy`, which the command has just set.
    ///
    /// # Errors
    /// Fails if the leader cannot be moved in time, or the write region changes meanwhile.
    pub(super) async fn reach(&self, client: &mut Client, policy: &Account) -> Result<(), Failure> {
        let (target, start) = (write_region(policy), Instant::now());
        let mut refusal = String::new();
        loop {
            let shown = client.show(RegionsShowRequest {}).await.map(tonic::Response::into_inner);
            let current = shown.as_ref().ok().and_then(|it| it.account.as_ref()).map(write_region);
            let problem = match shown.as_ref().map(|shown| self.violation(shown, target)) {
                Ok(None) => return Ok(()),
                Ok(Some(problem)) => problem,
                Err(status) => {
                    format!("the leader is unknown: {}", to_failure(status.clone()).message)
                }
            };
            let fail = |reason: &str| {
                Err(interrupted(format!("the region policy was set, but {problem}{reason}")))
            };
            match current {
                Some(current) if current != target => {
                    return fail(&format!("; the write region has since changed to {current}"));
                }
                _ if start.elapsed() >= TIMEOUT => return fail(&refusal),
                Some(_) => {
                    let request =
                        RegionsFailoverRequest { location_name: target.to_owned(), force: None };
                    if let Err(status) = client.failover(request).await {
                        let message = to_failure(status).message;
                        refusal =
                            format!("; {}", message.trim_end_matches("; nothing was changed"));
                    }
                }
                None => (),
            }
            sleep(POLL).await;
        }
    }

    /// Says how the leader's place differs from this one. A leader counts only if it has responded.
    pub(super) fn violation(&self, shown: &RegionsShowResponse, target: &str) -> Option<String> {
        let region = &shown.leader_region;
        match self {
            _ if shown.leader == 0 || !shown.leader_answered => Some("no leader responds".into()),
            Placement::InWriteRegion if region != target => {
                Some(format!("the leader is in {region}, not in {target}"))
            }
            Placement::Outside(left) if region == left => {
                Some(format!("the leader is still in {left}"))
            }
            Placement::InWriteRegion | Placement::Outside(_) => None,
        }
    }
}
