//! Two sites in memory, on which the tests run the real transitions and plans.

mod commands;
mod model;

use crate::plan::{self, Create, Order, Refused, Step, Wait};
use crate::{Change, Context, Key, Pairing, Progress, Refusal, Report, Role, Wire};
use holdfast_feed::{Position, Tag};
use holdfast_ids::{ShardId, SlotRanges};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Shard {
    id: ShardId,
    pairing: Option<Pairing>,
    slots: SlotRanges,
    index: u64,
    /// The number of writes in its data.
    writes: u8,
}

impl Shard {
    fn new(number: u8, slots: &[(u16, u16)]) -> Shard {
        Shard {
            id: ShardId([number; 20]),
            slots: SlotRanges::new(slots).unwrap_or_default(),
            ..Shard::default()
        }
    }

    fn role(&self) -> Role {
        self.pairing.as_ref().unwrap().role
    }

    fn report(&self) -> Report {
        Report {
            shard: self.id,
            is_leader: true,
            pairing: self.pairing.as_ref().map(Pairing::redacted),
            lag_ms: Some(0),
            slots: self.slots.clone(),
            has_data: self.writes > 0,
            is_finalized: true,
            settings_digest: Some(1),
            ..Report::default()
        }
    }

    fn apply(&mut self, change: &Change) -> Result<(), Refusal> {
        // Independent of the path to a generation, which keeps the model small.
        let index = 2 * change.generation + u64::from(change.action != crate::Action::Demote);
        let position = Position::after(self.id, index, Tag(0));
        let context = Context {
            position,
            time_ms: 0,
            has_open_moves: false,
            is_replicating: false,
        };
        self.pairing = change.apply(self.pairing.as_ref(), &context)?;
        if let Some(Role::Demoted { index, .. }) = self.pairing.as_ref().map(|it| it.role) {
            self.index = index;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Sites([Vec<Shard>; 2]);

fn create(nonce: u8, replace: bool) -> impl Fn(&[Report], &[Report]) -> Result<Step, Refused> {
    let options = Create {
        nonce: nonce.into(),
        key: Key {
            id: nonce.into(),
            secret: [nonce; 32],
        },
        from_seeds: vec![],
        to_seeds: vec![],
        is_from_tls: false,
        is_to_tls: false,
        replace,
    };
    move |from, to| plan::create(from, to, &options)
}

impl Sites {
    fn unpaired() -> Sites {
        Sites([10, 20].map(|it| {
            vec![
                Shard::new(it, &[(0, 99)]),
                Shard::new(it + 1, &[(100, 16383)]),
            ]
        }))
    }

    fn paired() -> Sites {
        let mut sites = Sites::unpaired();
        sites.run(1, create(1, false)).unwrap();
        sites
    }

    fn shard(&mut self, id: ShardId) -> Option<&mut Shard> {
        self.0.iter_mut().flatten().find(|it| it.id == id)
    }

    fn reports(&self, site: usize) -> Vec<Report> {
        self.0[site].iter().map(Shard::report).collect()
    }

    /// Lets a mirror catch up with its source.
    fn ship(&mut self, id: ShardId) -> Option<()> {
        let peer = self
            .shard(id)?
            .pairing
            .as_ref()
            .filter(|it| it.is_reading())?
            .peer;
        let Shard { index, writes, .. } = *self.shard(peer)?;
        let (mirror, position) = (self.shard(id)?, Position::after(peer, index, Tag(0)));
        mirror.writes = writes;
        mirror.pairing.as_mut()?.on_progress(Progress::At {
            position,
            complete_ms: 0,
        });
        Some(())
    }

    /// Runs a command for at most `steps` single changes. Returns whether it is done.
    fn run_for(
        &mut self,
        steps: usize,
        to: usize,
        plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
    ) -> Result<bool, Refused> {
        for _ in 0..steps {
            match plan(&self.reports(1 - to), &self.reports(to))? {
                Step::Done => return Ok(true),
                Step::Send(mut orders) => {
                    let Order { shard, change, .. } = orders.pop().unwrap();
                    assert_eq!(Change::decode(&change.encode()).unwrap(), change);
                    self.shard(shard).unwrap().apply(&change).unwrap();
                }
                Step::Wait(wait) => {
                    assert!(matches!(wait, Wait::Copy | Wait::CatchUp), "{wait}");
                    for report in self.reports(to) {
                        self.ship(report.shard);
                    }
                }
            }
        }
        Ok(false)
    }

    fn run(
        &mut self,
        to: usize,
        plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
    ) -> Result<(), Refused> {
        assert!(self.run_for(50, to, plan)?, "{self:#?}");
        Ok(())
    }

    /// Returns whether `site` is the source, and the other its complete standby.
    fn is_led_by(&self, site: usize) -> bool {
        let common = |it: &Shard| {
            it.pairing
                .as_ref()
                .map(|it| (it.generation, it.copy, it.terms.key))
        };
        self.0
            .iter()
            .flatten()
            .all(|it| common(it) == common(&self.0[0][0]))
            && self.0[site].iter().all(|it| it.role().is_source())
            && self.0[1 - site]
                .iter()
                .all(|it| it.role().position().is_some())
    }
}
