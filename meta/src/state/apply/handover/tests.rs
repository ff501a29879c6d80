use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    state::{
        command::{Command, Terms},
        rows::{AttachMode, Holder, Liveness},
    },
    testing::{World, volume},
};

const ID: VolumeId = VolumeId(1);
const HOSTS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Copy, Debug)]
enum Action {
    Announce,
    Withdraw,
    Wait,
    Attach,
    Restart,
    Resume,
    Claim,
    Seize,
    Decline,
    Yield,
    Detach,
    Fence,
    TakeOver,
}

/// The hosts that have each role.
#[derive(Clone, Copy, Debug, Default)]
struct Model {
    writer: Option<&'static str>,
    announced: Option<&'static str>,
    incoming: Option<&'static str>,
    is_claimed: bool,
    is_declined: bool,
}

impl Model {
    fn after(self, action: Action, host: &'static str) -> Self {
        use Action as A;
        let own = Some(host);
        let alone = |writer| Self { writer, ..Self::default() };
        match action {
            A::Announce if self.writer.is_some() && self.incoming.is_none() => {
                Self { announced: own, ..self }
            }
            A::Withdraw if self.announced.or(self.incoming) == own && !self.is_claimed => {
                alone(self.writer)
            }
            A::Wait => Self { announced: None, ..self },
            A::Attach if self.writer.is_none() => alone(own),
            A::Attach if self.announced == own => Self { incoming: own, ..alone(self.writer) },
            A::Claim | A::Seize if self.is_declined => self,
            A::Decline if self.writer == own && self.is_claimed => {
                Self { is_claimed: false, is_declined: true, ..self }
            }
            A::Claim if self.incoming == own => Self { is_claimed: true, ..self },
            A::Seize if self.incoming == own => alone(own),
            A::Yield | A::Detach | A::Fence if self.writer == own => alone(self.incoming),
            A::Yield | A::Detach | A::Fence => alone(self.writer),
            // Only the writer is silent.
            A::TakeOver if self.incoming.is_none() => alone(own),
            _ => self,
        }
    }
}

/// The command with which `host` takes `action`, unless the action needs an attachment that it lacks, or the reverse.
fn command(world: &World, action: Action, host: &str) -> Option<Command> {
    let own = world.state.attachments_of(ID).find(|row| row.holder.host == host);
    let session = own.map(|row| row.session);
    let volume = "v".to_owned();
    let request = format!("{host}/{:09}", world.revision);
    let attach = |terms: Terms| {
        Command::Attach(Attach {
            volume: volume.clone(),
            mode: AttachMode::Exclusive,
            holder: Holder { host: host.to_owned(), ..Holder::default() },
            take_over: false,
            take_over_own: true,
            request: request.clone(),
            liveness: Liveness::Monitored,
            terms: Terms { accepts_handover: true, tenure: terms.tenure.or(Some(0)), ..terms },
        })
    };
    let host = host.to_uppercase();
    Some(match action {
        Action::Announce => Command::Handover(Op::Announce { volume, host, lifetime_ms: 1_000 }),
        Action::Withdraw => Command::Handover(Op::Withdraw { volume, host }),
        Action::Wait => Command::Handover(Op::Expire { volume: ID }),
        Action::Attach | Action::TakeOver if own.is_some() => return None,
        Action::Attach => attach(Terms::default()),
        Action::TakeOver => {
            attach(Terms { silent: vec![world.state.lock_holder(ID)?.session], ..Terms::default() })
        }
        Action::Restart => {
            let tenure = world.state.volumes.get(&ID)?.tenure_of(own?);
            (tenure != 0).then(|| attach(Terms { tenure: Some(tenure), ..Terms::default() }))?
        }
        Action::Resume => Command::ResumeAttachment { request, process: None },
        Action::Claim => Command::Handover(Op::Claim { session: session?, force: false }),
        Action::Seize => Command::Handover(Op::Claim { session: session?, force: true }),
        Action::Decline => Command::Handover(Op::Decline { session: session? }),
        Action::Yield => Command::Handover(Op::Yield { session: session? }),
        Action::Detach => Command::Detach { session: session?, force: false },
        Action::Fence => Command::Detach { session: session?, force: true },
    })
}

fn action() -> impl Strategy<Value = Action> {
    use Action as A;
    let rare = vec![
        A::Withdraw,
        A::Wait,
        A::Restart,
        A::Resume,
        A::Claim,
        A::Seize,
        A::Decline,
        A::Yield,
        A::Detach,
        A::Fence,
        A::TakeOver,
    ];
    prop_oneof![1 => Just(A::Announce), 2 => Just(A::Attach), 4 => prop::sample::select(rare)]
}

proptest! {
    #[test]
    fn the_lock_moves_once_and_only_to_the_announced_host(
        steps in vec((action(), prop::sample::select(&HOSTS[..]), any::<bool>()), 0..120),
    ) {
        let (mut world, mut model) = (World::new(1), Model::default());
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        for (action, host, is_leader_prompt) in steps {
            let Some(command) = command(&world, action, host) else { continue };
            let (before, source) = (model, world.state.lock_holder(ID).cloned());
            let old = world.state.volumes.get(&ID).unwrap().clone();
            model = model.after(action, host);
            if matches!(action, Action::Wait) {
                // The revision is the world's clock.
                world.revision += 1_000;
                if !is_leader_prompt {
                    continue;
                }
            }
            drop(world.run(command));
            let rows: Vec<_> = world.state.attachments_of(ID).cloned().collect();
            for row in rows.iter().filter(|_| is_leader_prompt) {
                drop(world.run(Command::AttachReady { session: row.session, token: row.token }));
            }

            for (is_incoming, expected) in [(false, model.writer), (true, model.incoming)] {
                let rows = world.state.attachments_of(ID).filter(|row| row.is_incoming() == is_incoming);
                let hosts: Vec<_> = rows.map(|row| row.holder.host.as_str()).collect();
                prop_assert_eq!(hosts, Vec::from_iter(expected), "INV-HANDOVER");
            }
            let new = world.state.volumes.get(&ID).unwrap();
            if model.writer != before.writer && model.writer.is_some() {
                let has_drained = matches!(action, Action::Yield) && source.unwrap().state == AttachState::Ready;
                prop_assert_eq!(new.token == old.token, has_drained, "INV-FENCE");
                prop_assert_ne!(new.tenure, old.tenure, "INV-CONTINUITY");
            } else if model.writer.is_some_and(|writer| writer != host) {
                prop_assert_eq!((new.token, new.tenure), (old.token, old.tenure), "the source was disturbed");
            }
        }
    }
}
