//! Simulates an object store. In the fault phase, requests fail before their effect, after it, or
//! before an effect that follows much later. Deletions stop halfway, and new files are damaged.
//!
//! Invariant: a write that was sent takes effect, also if its sender has crashed meanwhile.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use bytes::Bytes;
use fated_backup::{BackupError, ObjectStore};
use fated_core::kernel::Entropy;

use super::{MILLISECOND, Timer};
use crate::plan::{backup::BackupPlan, draw};

/// The files of the target, and the writes on their way to it.
pub(super) struct SimObjects {
    plan: BackupPlan,
    files: RefCell<BTreeMap<String, Bytes>>,
    writes: RefCell<Vec<PendingWrite>>,
    entropy: RefCell<Entropy>,
    has_damage: Cell<bool>,
}

struct PendingWrite {
    arrives_at: u64,
    name: String,
    content: Bytes,
    is_created: Rc<Cell<bool>>,
}

/// Outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestFault {
    Rejected,
    ResponseLost,
    Delayed,
}

impl SimObjects {
    pub fn new(plan: BackupPlan, entropy: Entropy) -> Self {
        Self {
            plan,
            files: RefCell::default(),
            writes: RefCell::default(),
            entropy: RefCell::new(entropy),
            has_damage: Cell::new(false),
        }
    }

    /// Returns true if a timeline has begun.
    pub fn has_timeline(&self) -> bool {
        let files = self.files.borrow();
        files.keys().any(|name| name.starts_with("timelines/"))
    }

    /// Returns true if a file was damaged on its way.
    pub fn has_damage(&self) -> bool {
        self.has_damage.get()
    }

    /// Applies the writes that have arrived.
    pub fn advance(&self, now: u64) {
        let (mut writes, mut files) = (self.writes.borrow_mut(), self.files.borrow_mut());
        for write in writes.extract_if(.., |write| write.arrives_at <= now) {
            write.is_created.set(!files.contains_key(&write.name));
            files.entry(write.name).or_insert(write.content);
        }
    }

    fn below(&self, bound: u64) -> u64 {
        self.entropy.borrow_mut().below(bound)
    }

    fn chance(&self, ppm: u64) -> bool {
        draw::chance(ppm, &mut self.entropy.borrow_mut())
    }
}

/// Access to the target: that of an uploader, or without a timer that of a check, which has neither
/// latency nor faults.
pub(super) struct ObjectClient {
    objects: Rc<SimObjects>,
    timer: Option<Timer>,
}

impl ObjectClient {
    pub fn new(objects: &Rc<SimObjects>, timer: Option<Timer>) -> Self {
        let objects = Rc::clone(objects);
        Self { objects, timer }
    }

    /// Returns the time since the start of the fault phase, while it lasts.
    fn fault_phase_ms(&self) -> Option<u64> {
        let world = self.timer.as_ref()?.shared.world();
        (world.env.fault_phase_ms()).filter(|_| !world.env.faults_ended())
    }

    fn draw_fault(&self) -> Option<RequestFault> {
        let (plan, now_ms) = (&self.objects.plan, self.fault_phase_ms()?);
        if (plan.outages_ms.iter()).any(|(start, end)| (*start..*end).contains(&now_ms)) {
            return Some(RequestFault::Rejected);
        }
        let faults = [
            RequestFault::Rejected,
            RequestFault::ResponseLost,
            RequestFault::Delayed,
        ];
        (self.objects.chance(plan.failure_ppm)).then(|| faults[draw::usize(self.objects.below(3))])
    }

    fn latency(&self) -> u64 {
        1 + self
            .objects
            .below(self.objects.plan.latency_ms * MILLISECOND)
    }

    /// Runs a request between two delays. It receives true if its response will be an error.
    async fn request<T>(
        &self,
        run: impl FnOnce(&mut BTreeMap<String, Bytes>, bool) -> T,
    ) -> Result<T, BackupError> {
        let Some(timer) = &self.timer else {
            return Ok(run(&mut self.objects.files.borrow_mut(), false));
        };
        timer.sleep(self.latency()).await;
        let fault = self.draw_fault();
        if fault == Some(RequestFault::Rejected) {
            return Err(failure(RequestFault::Rejected));
        }
        let result = run(&mut self.objects.files.borrow_mut(), fault.is_some());
        timer.sleep(self.latency()).await;
        fault.map_or(Ok(result), |fault| Err(failure(fault)))
    }
}

fn failure(fault: RequestFault) -> BackupError {
    BackupError::Storage(format!("{fault:?}"))
}

impl ObjectStore for ObjectClient {
    async fn create(&self, name: &str, mut content: Bytes) -> Result<bool, BackupError> {
        let timer = self.timer.as_ref().expect("a check does not write");
        let (objects, fault, latency) = (&self.objects, self.draw_fault(), self.latency());
        if self.fault_phase_ms().is_some()
            && !content.is_empty()
            && objects.chance(objects.plan.damage_ppm)
        {
            let (mut bytes, at) = (
                content.to_vec(),
                draw::usize(objects.below(content.len() as u64)),
            );
            match objects.below(2) {
                0 => bytes.truncate(at),
                _ => bytes[at] ^= 1 << objects.below(8),
            }
            content = bytes.into();
            objects.has_damage.set(true);
        }
        let is_created = Rc::new(Cell::new(false));
        let mut arrives_at = timer.now() + latency;
        if fault == Some(RequestFault::Delayed) {
            timer.count("backup: write took effect after its error");
            arrives_at += latency + objects.below(4 * objects.plan.period_ms * MILLISECOND);
        }
        if fault != Some(RequestFault::Rejected) {
            objects.writes.borrow_mut().push(PendingWrite {
                arrives_at,
                name: name.to_owned(),
                content,
                is_created: Rc::clone(&is_created),
            });
        }
        timer.sleep(2 * latency).await;
        if fault.is_none() && !is_created.get() && name != "probe" {
            timer.count("backup: name in use");
        }
        fault.map_or(Ok(is_created.get()), |fault| Err(failure(fault)))
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        self.request(|files, _| files.get(name).cloned()).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let prefix = format!("{folder}/");
        self.request(|files, _| {
            let names = files.range(format!("{prefix}{after}\0")..);
            let names = names.map_while(|(name, _)| name.strip_prefix(&prefix));
            names.map(str::to_owned).collect()
        })
        .await
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        self.request(|files, fails| {
            for name in names
                .iter()
                .filter(|_| !fails || self.objects.below(2) == 0)
            {
                files.remove(name);
            }
        })
        .await
    }
}
