//! Cluster self-maintenance: backup, corruption detection and member joins.
//!
//! None of this requires a new command format. Members coordinate through peer RPCs, and skip
//! members of older releases that do not support a request.

mod overview;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use tokio::sync::Mutex;

pub use crate::node::membership::join::{Admits, ask_to_join};
pub use overview::{Overview, Survey};

use crate::{
    backup::Target,
    membership::{Labels, Members, history},
    migration,
    node::{Ended, Error, Freshness, peer_rpc::request, proposal::Proposer, read::Reader},
    raft::{Formats, Raft},
    settings::Settings,
    storage::{Storage, off_thread},
};
use base::{
    proto::care::{
        CareAnswer, CareAsked, CareStatusRequest, HistoryRequest, HistoryResponse, KeyVersion,
        Mark, MemberCare, ResolveRequest, care_asked::Question,
    },
    sync::watch,
    types::{Identity, MemberId, Revision},
};

/// Timeout for peer requests that are served from memory.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration for backup, integrity checks and joining.
#[derive(Clone, Default)]
pub struct Options {
    pub backup: Option<Target>,
    /// Whether the member can request to join. If so, it gets itself promoted, and rejoins if its
    /// data is corrupt.
    pub joins: bool,
    pub admits: Admits,
    /// Whether `--auto-compaction-retention` is set.
    pub compacts: bool,
    /// Names of the explicitly set flags.
    pub flags: Vec<String>,
    /// Checks that the data directory still exists.
    pub is_intact: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// Number of starts on this data directory, including this one; 0 if unknown.
    pub start_number: u64,
    /// The binary that rebuilds a source cluster from a snapshot.
    pub rebuild_source_with: Option<PathBuf>,
    /// Scratch directory for restore tests and for that snapshot.
    pub scratch: Option<PathBuf>,
}

/// Handle for admin operations. Cheap to clone.
#[derive(Clone)]
pub struct Care(pub(super) Arc<Shared>);

pub(super) struct Shared {
    parts: Parts,
    /// Whether other members' clocks disagree with the local clock and no quorum confirms it.
    pub(super) clock_drifts: watch::Sender<bool>,
    pub(super) backup: watch::Sender<crate::node::backup::Progress>,
    pub(super) damage: watch::Sender<Option<crate::node::integrity::scrub::Damage>>,
    /// Describes how the local keys differ from the voter majority's, if they do.
    pub(super) outvoted: watch::Sender<Option<String>>,
    pub(super) admissions: Mutex<crate::node::membership::join::Memory>,
    survey: overview::Surveyor,
}

pub(crate) struct Parts {
    pub(crate) options: Options,
    pub(crate) identity: Identity,
    pub(crate) incarnation: u64,
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) settings: Settings,
    /// The data and log directories.
    pub(crate) places: Vec<PathBuf>,
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) reader: Reader,
    pub(crate) proposer: Proposer,
    pub(crate) formats: Formats,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) end: watch::Sender<Option<Ended>>,
}

/// Handles admin RPCs from peers. Holds a weak reference to avoid a cycle with [`Admin`].
#[derive(Clone, Default)]
pub(crate) struct Reception(Arc<OnceLock<Weak<Shared>>>);

/// The reason an admin RPC to a member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unanswered {
    /// Peers match on this message, so it must not change.
    #[error("its release does not know this")]
    Older,
    #[error("no response")]
    Silent,
    #[error("{0}")]
    Trouble(String),
}

impl Reception {
    pub(crate) async fn answer(&self, from: MemberId, asked: CareAsked) -> CareAnswer {
        let answer = match (self.care(), asked.question) {
            (Some(care), Some(question)) => care.answer(from, question).await,
            (None, _) => Err(Error::Stopped),
            (_, None) => Err(Error::Refused(Unanswered::Older.to_string())),
        };
        answer
            .unwrap_or_else(|error| CareAnswer { trouble: error.to_string(), ..Default::default() })
    }

    pub(super) fn care(&self) -> Option<Care> {
        self.0.get()?.upgrade().map(Care)
    }
}

impl Care {
    /// Returns the handle and the future that runs its background tasks.
    pub(crate) fn new(parts: Parts, reception: &Reception) -> (Care, BoxFuture<'static, ()>) {
        let (clock_drifts, backup, damage, outvoted, admissions, survey) = Default::default();
        let shared = Shared { parts, clock_drifts, backup, damage, outvoted, admissions, survey };
        let care = Care(Arc::new(shared));
        // Cannot fail: this is the only writer.
        let _ = reception.0.set(Arc::downgrade(&care.0));
        let own = care.clone();
        let work = async move {
            join_all([
                own.keep_confirming_clock().boxed(),
                own.keep_backup().boxed(),
                own.keep_comparing().boxed(),
                own.keep_sound().boxed(),
                own.become_voter().boxed(),
                own.remove_dead_learners().boxed(),
            ])
            .await;
        };
        (care, work.boxed())
    }

    /// Returns the status of each member that responds.
    pub async fn status(&self) -> Vec<MemberCare> {
        let answers =
            self.ask_all(Question::Status(CareStatusRequest::default()), ANSWER_TIMEOUT).await;
        answers.into_iter().filter_map(|(_, answer)| answer.ok()?.status).collect()
    }

    /// Like `status`, but the leader first checks that its backup objects exist.
    ///
    /// # Errors
    /// Fails if the leader does not respond to the check.
    pub async fn checked_status(&self) -> Result<Vec<MemberCare>, Error> {
        let mut all = self.status().await;
        for leader in all.iter_mut().filter(|member| member.backup.is_some()) {
            let asked = Question::Status(CareStatusRequest { check_backup: true });
            let answer =
                self.ask(MemberId(leader.id), asked, crate::node::backup::CHECK_TIMEOUT * 2).await;
            *leader = answer.ok().and_then(|answer| answer.status).ok_or(Error::Timeout)?;
        }
        Ok(all)
    }

    /// Resolves a point in time to a mark, for clients of earlier releases.
    pub async fn moment(&self, unix_ms: i64) -> Option<Mark> {
        let coverage = self.resolve(ResolveRequest { unix_ms, ago_ms: None }).await.ok()?;
        coverage.state(false, "").ok()
    }

    /// Returns a page of a key's version history.
    ///
    /// # Errors
    /// Fails if the member does not reach `freshness` in time or the store cannot be read.
    pub async fn history(
        &self,
        asked: HistoryRequest,
        freshness: Freshness,
    ) -> Result<HistoryResponse, Error> {
        let view = self.parts().reader.view(freshness).await?;
        let compact_revision = view.keys().floor().map_or(0, Revision::get);
        let before = Revision::from_wire(asked.before);
        let found = off_thread(move || view.keys().versions(&asked.key, before)).await?;
        let versions = found.into_iter().map(|kv| KeyVersion {
            unix_ms: self.parts().raft.applied().timeline().time_of(kv.mod_revision).unwrap_or(0),
            kv: Some(kv),
        });
        Ok(HistoryResponse { versions: versions.collect(), compact_revision })
    }

    pub(super) fn parts(&self) -> &Parts {
        &self.0.parts
    }

    pub(super) fn members(&self) -> Arc<Members> {
        self.parts().members.borrow().clone()
    }

    pub(super) fn is_connected(&self, id: MemberId) -> bool {
        let raft = &self.parts().raft;
        id == raft.id() || raft.connected_for(id, Duration::ZERO)
    }

    /// Returns a member's display name.
    pub(super) fn name_of(&self, id: MemberId) -> String {
        self.members().name(id)
    }

    fn own_status(&self) -> MemberCare {
        let Parts { identity, name, formats, settings, options, .. } = self.parts();
        let snapshot = self.parts().storage.snapshot();
        let standby = migration::standby(&snapshot).ok().filter(|it| !it.name.is_empty());
        MemberCare {
            id: identity.member.0,
            name: name.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            format: formats.newest().to_wire(),
            noted_format: formats.noted().to_wire(),
            store_format: u32::try_from(settings.store_format).unwrap_or_default(),
            flags: options.flags.clone(),
            damage: self.0.damage.borrow().as_ref().map(|it| it.what.clone()).unwrap_or_default(),
            backup_to: options.backup.as_ref().map_or("", Target::url).to_owned(),
            backup: self.backup_status(),
            owner: history::owner(&snapshot).ok(),
            standby_prefix: standby.map(|standby| standby.prefix),
        }
    }

    /// Boxed because some handlers send requests themselves, which makes this recursive.
    fn answer(
        &self,
        from: MemberId,
        question: Question,
    ) -> BoxFuture<'_, Result<CareAnswer, Error>> {
        Box::pin(async move {
            let mut answer = CareAnswer::default();
            match question {
                Question::Status(CareStatusRequest { check_backup: true }) => {
                    let backup = self.checked_backup_status().await;
                    answer.status = Some(MemberCare { backup, ..self.own_status() });
                }
                Question::Status(_) => answer.status = Some(self.own_status()),
                Question::Moment(asked) => answer.moment = self.moment(asked.unix_ms).await,
                Question::Clock(_) => answer.now = Some(self.parts().raft.clock().now()),
                Question::Coverage(asked) => answer.coverage = Some(self.coverage(asked).await?),
                Question::Read(name) => self.read_backup(&name).await?,
                Question::Digest(asked) => answer.digest = self.digest(asked).await?,
                Question::Differs(differs) => self.differs(&differs),
                Question::Join(asked) => answer.join = Some(self.admit(&asked).await?),
                Question::Leave(_) => self.let_leave(from).await?,
            }
            Ok(answer)
        })
    }

    /// Sends a request to `member`, which may be the local member.
    pub(super) async fn ask(
        &self,
        member: MemberId,
        question: Question,
        timeout: Duration,
    ) -> Result<CareAnswer, Unanswered> {
        let raft = &self.parts().raft;
        if member == raft.id() {
            let answer = tokio::time::timeout(timeout, self.answer(member, question)).await;
            let answer = answer.map_err(|_| Unanswered::Silent)?;
            return answer.map_err(|error| Unanswered::Trouble(error.to_string()));
        }
        let asked = Box::new(CareAsked { question: Some(question) });
        match request::ask(raft.peers(), member, asked, timeout).await {
            Ok(answer) if answer.trouble.is_empty() => Ok(*answer),
            Ok(answer) if answer.trouble.ends_with(&Unanswered::Older.to_string()) => {
                Err(Unanswered::Older)
            }
            Ok(answer) => Err(Unanswered::Trouble(answer.trouble)),
            Err(error) if request::is_unknown(&error) => Err(Unanswered::Older),
            Err(_) => Err(Unanswered::Silent),
        }
    }

    /// Sends a request to all connected members.
    pub(super) async fn ask_all(
        &self,
        question: Question,
        timeout: Duration,
    ) -> Vec<(MemberId, Result<CareAnswer, Unanswered>)> {
        let ids = self.members().ids().filter(|id| self.is_connected(*id)).collect::<Vec<_>>();
        let question = &question;
        let ask = |id| async move { (id, self.ask(id, question.clone(), timeout).await) };
        join_all(ids.into_iter().map(ask)).await
    }
}
