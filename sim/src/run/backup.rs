//! Runs the production uploader on each member, and checks restores against the model.
//!
//! The uploaders only read from the members, and add no event to the queue of the world, so a plan
//! has the same run with and without a backup up to its last phase. Their futures are polled between
//! two events.
//!
//! - Every restore that succeeds has exactly the state of the committed log at its moment.
//! - Without damaged files, the newest moment is always restorable. Without retention too, every
//!   listed moment is, and no file fails its verification.
//! - After the faults have ended, the backup reaches the current revision.

mod objects;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use fated_backup::{
    BackupError, BackupHost, BackupRole, Catalog, Journal, PinnedState, RestoreTarget, UploadEvent,
    UploadSettings, Uploader,
};
use fated_core::{
    backend::{Backend, Memory, ReadSnapshot},
    kernel::{ClusterId, Entropy, Instant, WallTime},
};

use self::objects::{ObjectClient, SimObjects};
use super::Runner;
use crate::{
    device::store::Store,
    observe::guarantees::{BACKUP_CATCHES_UP, BACKUP_IS_EXACT, BACKUP_IS_RESTORABLE},
    plan::{backup::BackupPlan, draw},
    world::{hosts::CLUSTER, record::ExpectedState, task::WorldHandle},
};

const MILLISECOND: u64 = 1_000_000;
/// Number of checks during the fault phase, and of restores to a random moment in each check.
const CHECKS: u64 = 3;
const RESTORES_PER_CHECK: usize = 3;
/// Number of periods in which the backup must become current: two of its longest pauses.
const RECOVERY_PERIODS: u64 = 200;

type CheckResult = Result<(), (&'static str, String)>;

/// The uploaders of a run and their target.
pub(super) struct Backups {
    plan: BackupPlan,
    objects: Rc<SimObjects>,
    /// Uploader of each slot.
    uploaders: BTreeMap<usize, RunningUploader>,
    entropy: Entropy,
    /// Time of the next check during the faults.
    check_at: u64,
}

struct RunningUploader {
    boot: u64,
    timer: Timer,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

/// Virtual time for the futures of one uploader.
#[derive(Clone)]
struct Timer {
    shared: WorldHandle,
    /// Earliest time at which a future continues.
    due: Rc<Cell<u64>>,
}

impl Timer {
    fn now(&self) -> u64 {
        self.shared.world().env.now()
    }

    async fn sleep(&self, nanos: u64) {
        let until = self.now() + nanos;
        poll_fn(|_| {
            if self.now() >= until {
                return Poll::Ready(());
            }
            self.due.set(self.due.get().min(until));
            Poll::Pending
        })
        .await;
    }

    fn count(&self, name: &'static str) {
        self.shared.world().env.counters.hit(name);
    }
}

impl Backups {
    /// Creates an empty target if the plan has a backup.
    pub fn new(shared: &WorldHandle) -> Option<Self> {
        let whole = shared.world().env.plan.clone();
        let (plan, root) = (whole.backup.clone()?, Entropy::from_seed(whole.seed));
        Some(Self {
            objects: Rc::new(SimObjects::new(plan.clone(), root.fork("objects"))),
            plan,
            uploaders: BTreeMap::new(),
            entropy: root.fork("restores"),
            check_at: whole.faults_ms * MILLISECOND / CHECKS,
        })
    }

    /// Starts and ends uploaders with their members, and runs those that are due.
    fn advance(&mut self, shared: &WorldHandle) -> CheckResult {
        let (now, count) = {
            let world = shared.world();
            (world.env.now(), world.hosts.len())
        };
        self.objects.advance(now);
        for at in 0..count {
            let world = shared.world();
            let (member, journal) = (&world.hosts[at], world.journals.get(&at));
            let (boot, is_paused) = (member.boot, member.paused > 0);
            let Some((_, journal)) = journal.filter(|(run, _)| member.up && *run == boot) else {
                self.uploaders.remove(&at);
                continue;
            };
            if self.uploaders.get(&at).is_none_or(|one| one.boot != boot) {
                let started = self.start(shared, at, boot, journal.clone());
                self.uploaders.insert(at, started);
            }
            if let Some(uploader) = self.uploaders.get_mut(&at)
                && !is_paused
                && uploader.timer.due.get() <= now
            {
                let damage = member.store.damage().clone();
                drop(world);
                uploader.timer.due.set(u64::MAX);
                // In production, a damaged record that the uploader reads halts its member.
                let divisor = damage.replace(0);
                let polled =
                    (uploader.future.as_mut()).poll(&mut Context::from_waker(Waker::noop()));
                damage.replace(divisor);
                assert!(
                    polled.is_pending(),
                    "an uploader runs as long as its member"
                );
            }
        }
        if now < self.check_at || shared.world().env.faults_ended() {
            return Ok(());
        }
        self.check_at = now + shared.world().env.plan.faults_ms * MILLISECOND / CHECKS + 1;
        self.check(shared)
    }

    fn start(
        &mut self,
        shared: &WorldHandle,
        at: usize,
        boot: u64,
        journal: Journal,
    ) -> RunningUploader {
        let timer = Timer {
            shared: shared.clone(),
            due: Rc::default(),
        };
        let host = SimBackupHost {
            at,
            timer: timer.clone(),
            journal: journal.clone(),
            entropy: RefCell::new(Entropy::from_seed(self.entropy.next_u64())),
        };
        let [period, interval, retention] = [
            self.plan.period_ms,
            self.plan.interval_ms,
            self.plan.retention_ms,
        ]
        .map(Duration::from_millis);
        let settings = UploadSettings {
            period,
            file_bytes: self.plan.file_bytes,
            ..UploadSettings::new(interval, retention)
        };
        let store = ObjectClient::new(&self.objects, Some(timer.clone()));
        let uploader = Uploader::new(host, store, journal, settings);
        let future = Box::pin(async move { uploader.run().await });
        RunningUploader {
            boot,
            timer,
            future,
        }
    }

    /// Restores the newest moment and random ones.
    fn check(&mut self, shared: &WorldHandle) -> CheckResult {
        if !self.objects.has_timeline() {
            return Ok(());
        }
        let store = ObjectClient::new(&self.objects, None);
        let (is_intact, keeps_all) = (!self.objects.has_damage(), self.plan.retention_ms == 0);
        let unrestorable = |error: &BackupError| (BACKUP_IS_RESTORABLE, error.to_string());
        let mut catalog =
            complete(Catalog::load(&store, None)).map_err(|error| unrestorable(&error))?;
        let ranges: Vec<_> = catalog.ranges().cloned().collect();
        let mut targets = vec![(None, RestoreTarget::Latest)];
        for _ in 0..RESTORES_PER_CHECK.min(2 * ranges.len()) {
            let range = &ranges[draw::index(ranges.len(), &mut self.entropy)];
            let (start, end) = (range.start, range.end());
            let revisions = [start.revision, end.revision].map(i64::cast_unsigned);
            let target = match self.entropy.one_in(2) {
                true => RestoreTarget::Time(
                    self.entropy
                        .between(start.time_ms, end.time_ms.max(start.time_ms)),
                ),
                false => RestoreTarget::Revision(
                    self.entropy
                        .between(revisions[0], revisions[1])
                        .cast_signed(),
                ),
            };
            targets.push((Some(range.timeline()), target));
        }
        let count = |name| shared.world().env.counters.hit(name);
        for (timeline, target) in targets {
            let Err(error) = self.restore(shared, timeline, target)? else {
                continue;
            };
            if error.to_string().contains("were uploaded afterwards") {
                count("backup: time of a change unknown");
            } else if is_intact && (keeps_all || target == RestoreTarget::Latest) {
                return Err((BACKUP_IS_RESTORABLE, format!("{target:?}: {error}")));
            } else if !is_intact {
                count("backup: restore rejected for damage");
            }
        }
        if is_intact && keeps_all {
            complete(catalog.verify(&store, || {})).map_err(|error| unrestorable(&error))?;
            catalog
                .damage()
                .try_for_each(|error| Err(unrestorable(error)))?;
        }
        Ok(())
    }

    /// Restores a target and compares it with the model. Returns its revision, or the error of the
    /// restore.
    fn restore(
        &self,
        shared: &WorldHandle,
        timeline: Option<u64>,
        target: RestoreTarget,
    ) -> Result<Result<i64, BackupError>, (&'static str, String)> {
        let (store, backend) = (ObjectClient::new(&self.objects, None), Memory::default());
        let restored = complete(async {
            let plan = Catalog::load(&store, timeline).await?.plan(target)?;
            fated_backup::restore(&store, &plan, &backend, 0, |_| {}).await
        });
        let restored = match restored {
            Ok(restored) => restored,
            Err(error) => return Ok(Err(error)),
        };
        let (moment, world) = (restored.moment, &mut *shared.world());
        let is_hit = match target {
            RestoreTarget::Latest => true,
            RestoreTarget::Revision(revision) => moment.revision == revision,
            RestoreTarget::Time(time_ms) => moment.time_ms <= time_ms,
        };
        let compared = match is_hit {
            true => ExpectedState::check_restored(&world.hosts.observer().log, &restored, backend),
            false => Err("it misses the target".to_owned()),
        };
        compared.map_err(|text| {
            (
                BACKUP_IS_EXACT,
                format!("{target:?} gives {moment:?}: {text}"),
            )
        })?;
        world.env.counters.hit(match restored.is_exact {
            true => "backup: restored exactly",
            false => "backup: restored between exact moments",
        });
        Ok(Ok(moment.revision))
    }
}

/// Returns the result of a future that never waits.
fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("a restore waits for a target without latency"),
    }
}

impl Runner {
    /// Lets the uploaders run after an event.
    pub(super) fn advance_backups(&self) {
        if let Some(backups) = &mut *self.backups.borrow_mut()
            && let Err((guarantee, message)) = backups.advance(&self.shared)
        {
            self.fail(guarantee, message);
        }
    }

    /// Waits until the backup of the healed cluster is current, checks it, and ends the uploaders.
    pub(super) async fn finish_backups(&self) {
        let Some(period_ms) = self.backups.borrow().as_ref().map(|one| one.plan.period_ms) else {
            return;
        };
        let nanos = self.timeout() + RECOVERY_PERIODS * period_ms * MILLISECOND;
        let (deadline, revision) = {
            let world = self.shared.world();
            let revisions = world.hosts.iter().map(|member| member.view.revision);
            (world.env.now() + nanos, revisions.max().unwrap_or(1))
        };
        let mut pause = period_ms * MILLISECOND;
        while self.shared.world().env.violation().is_none() {
            let checked = {
                let mut backups = self.backups.borrow_mut();
                let backups = backups.as_mut().expect("the plan has a backup");
                let is_late = self.shared.world().env.now() > deadline;
                match backups.restore(&self.shared, None, RestoreTarget::Latest) {
                    Ok(Ok(reached)) if reached >= revision => Some(backups.check(&self.shared)),
                    Ok(found) => is_late
                        .then(|| Err((BACKUP_CATCHES_UP, format!("{found:?}, not {revision}")))),
                    Err(violation) => Some(Err(violation)),
                }
            };
            match checked {
                Some(Ok(())) => break,
                Some(Err((guarantee, message))) => self.fail(guarantee, message),
                None => drop(self.run_until(pause, |_| false).await),
            }
            pause += pause / 2;
        }
        self.backups.take();
    }
}

/// A simulated member as its uploader sees it.
struct SimBackupHost {
    at: usize,
    timer: Timer,
    journal: Journal,
    entropy: RefCell<Entropy>,
}

impl BackupHost for SimBackupHost {
    type State = <Store as Backend>::Snapshot;

    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    async fn role(&self) -> BackupRole {
        match self.timer.shared.world().hosts[self.at].is_leader {
            true => BackupRole::Active,
            false => BackupRole::Standby,
        }
    }

    /// Has the effect of a linearizable read, without its messages.
    async fn confirm(&self) -> bool {
        let committed = self.timer.shared.world().hosts.observer().committed();
        for wait_ms in [1, 10, 100, 1000] {
            self.timer.sleep(wait_ms * MILLISECOND).await;
            if self.journal.last_index() >= committed.get().max(1) {
                return true;
            }
        }
        false
    }

    async fn pin(&self) -> Result<PinnedState<Self::State>, BackupError> {
        let state = self.timer.shared.world().hosts[self.at].store.snapshot()?;
        Ok(PinnedState {
            index: state.consistent()?.index.get(),
            state_hash: state.state_hash()?,
            state,
        })
    }

    fn now(&self) -> Instant {
        let world = self.timer.shared.world();
        world.hosts[self.at].clock.now(world.env.now())
    }

    fn wall(&self) -> WallTime {
        let world = self.timer.shared.world();
        world.hosts[self.at].clock.wall(world.env.now())
    }

    async fn sleep(&self, duration: Duration) {
        self.timer.sleep(duration.as_nanos() as u64).await;
    }

    fn random(&self) -> u64 {
        self.entropy.borrow_mut().next_u64()
    }

    fn report(&self, event: UploadEvent) {
        let name = match event {
            UploadEvent::Continued { .. } => "backup: continued",
            UploadEvent::Began { gap: Some(_), .. } => "backup: gap",
            UploadEvent::Began { gap: None, .. } => "backup: begun",
            UploadEvent::CaughtUp { .. } => "backup: caught up from the store",
            UploadEvent::Deleted(_) => "backup: files deleted",
            UploadEvent::Failed(BackupError::Damaged { .. }) => "backup: damage found",
            UploadEvent::Failed(_) => "backup: attempt failed",
            UploadEvent::Snapshot(_) => "backup: snapshot",
            UploadEvent::Active(_)
            | UploadEvent::Restorable(_)
            | UploadEvent::Uploaded(_)
            | UploadEvent::Verified(_) => return,
        };
        let world = &mut *self.timer.shared.world();
        world.env.counters.hit(name);
        if world.env.trace.has_lines() {
            (world.hosts).trace_line(&mut world.env, self.at, &format!("backup: {event:?}"));
        }
    }
}
