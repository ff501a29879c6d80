//! Another program fills the file systems of one server or of all, while the other faults continue.

use crate::{
    queue::SECOND,
    world::{Event, World},
};

impl World {
    /// Adds full host disks to the faults.
    pub fn fill_disks(&mut self) {
        self.queue.put(SECOND, Event::FillDisks);
    }

    /// Ends the previous shortage, and may start the next.
    pub(crate) fn change_full_disks(&mut self) {
        let next = self.random.within(2 * SECOND..20 * SECOND);
        self.queue.put(next, Event::FillDisks);
        let ids: Vec<_> = self.servers.keys().copied().collect();
        let strikes = self.injecting && self.random.chance(500);
        let one = self.random.pick(&ids);
        let all = self.random.chance(400);
        for id in ids {
            let is_full = strikes && (all || one == Some(id));
            self.servers.get_mut(&id).expect("known").disks().set_host_full(is_full);
            if is_full {
                self.note_fault(&format!("the file systems of {id} are full"));
            }
        }
        // A restarted server must allocate its free slots again, so it has none for the writes in its journal.
        if let Some(id) = one.filter(|_| strikes && self.random.chance(500)) {
            self.kill(id);
        }
    }
}
