//! Places super-gangs: enough of their sets get their minimum in one turn, or all are rolled back.

use super::Fill;
use super::booking::Part;
use crate::contend::Domain;
use crate::place::GangShortfall;
use crate::round::Pass;
use crate::view::QueueKey;

impl Fill<'_> {
    /// Places a gang together with the other sets that it needs to start.
    pub(super) fn place_sets(&mut self, index: usize, head: usize) {
        let examined = self.examined.get(head);
        let missing = examined.map_or(0, |it| self.view.missing_sets(it.framework, it.id));
        if missing > 1 {
            self.try_sets(index, head, missing);
        } else {
            self.place_together(index, head, Part::All);
        }
    }

    /// Books each set in turn, so that the next sees what remains. Rolls back if too few fit.
    fn try_sets(&mut self, index: usize, head: usize, missing: usize) -> Option<()> {
        let sets = self.examine_sets(index, head)?;
        let contender = self.contenders.get(index)?;
        let (role, outstanding) = (contender.role, contender.outstanding);
        let booked = (
            self.scratch.clone(),
            self.role_table.clone(),
            self.served.clone(),
        );
        let counted = (
            contender.held.clone(),
            self.roles.get(role)?.held.clone(),
            self.outstanding.get(outstanding)?.amounts.clone(),
        );
        let saved_claims = sets.iter().map(|at| self.examined.get(*at).cloned());
        let saved_claims: Vec<_> = saved_claims.collect::<Option<_>>()?;

        self.place_together(index, head, Part::FirstSet);
        if self.examined.get(head)?.placed == 0 {
            return None;
        }
        let mut have: usize = 0;
        for set in &sets {
            if self.examined.get(*set)?.placed == 0 {
                self.place_together(index, *set, Part::FurtherSet);
            }
            have = have.saturating_add(usize::from(self.examined.get(*set)?.placed > 0));
        }
        if have >= missing {
            return Some(());
        }

        let agents_examined = self.scratch.agents_examined;
        (self.scratch, self.role_table, self.served) = booked;
        // The copy counts against the round's work limit.
        self.scratch.agents_examined = agents_examined.saturating_add(self.scratch.drafts.len());
        (
            self.contenders.get_mut(index)?.held,
            self.roles.get_mut(role)?.held,
            self.outstanding.get_mut(outstanding)?.amounts,
        ) = counted;
        for (set, saved) in sets.into_iter().zip(saved_claims) {
            self.caps
                .set_placed(saved.framework, saved.id, saved.placed);
            *self.examined.get_mut(set)? = saved;
        }
        // In an earlier pass the cause may be the quota, which the next pass relaxes.
        if self.pass == Pass::Spill {
            self.examined.get_mut(head)?.shortfall = Some(GangShortfall::sets(missing, have));
        }
        None
    }

    /// The indexes among the examined claims of this set and all that wait with it.
    fn examine_sets(&mut self, index: usize, head: usize) -> Option<Vec<usize>> {
        let (view, examined) = (self.view, self.examined.get(head)?);
        let (framework, own) = (examined.framework, examined.id);
        let mut sets = vec![head];
        for (id, claim) in view.waiting_sets(framework, own).filter(|it| it.0 != own) {
            let contender = self.contenders.get(index)?;
            let (queue, key) = (contender.queue, QueueKey::of(id, claim));
            let key = queue.sources.iter().find_map(|it| it.keys.get(&key))?;
            let existing = contender.examined_by_key.get(key).copied();
            let set = existing
                .or_else(|| self.add_examined(framework, key, (Domain::All, None), false))?;
            self.contenders
                .get_mut(index)?
                .examined_by_key
                .insert(key, set);
            sets.push(set);
        }
        Some(sets)
    }
}
