//! A Boolean circuit that is evaluated while it is built, and that may have cycles and unknown inputs.
//!
//! A gate takes its value as soon as its inputs decide it, and passes it on once. The work is therefore linear in the
//! number of wires, and needs no recursion. Cycles follow the well-founded semantics of logic programs: gates that only
//! support each other are false, and a gate that depends on its own negation stays undecided.

/// How a gate combines its inputs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Any,
    All,
    /// Has one input.
    Not,
    /// Has no input, and is never decided.
    Unknown,
}

/// Names a gate of one circuit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct GateId(usize);

/// Names a wire of one circuit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct WireId(usize);

struct Gate {
    operator: Operator,
    value: Option<bool>,
    /// The undecided inputs, plus one until the gate is closed.
    pending: usize,
    /// The head of the list of wires that wait for this gate's value.
    outputs: Option<WireId>,
}

struct Wire {
    from: GateId,
    to: GateId,
    /// The next wire from the same gate.
    next: Option<WireId>,
    /// Whether this wire carried `true` to a gate that was still undecided.
    is_support: bool,
}

pub(crate) struct Circuit {
    gates: Vec<Gate>,
    wires: Vec<Wire>,
    /// Gates whose new value has not been passed on.
    decided: Vec<(GateId, bool)>,
}

impl Circuit {
    /// Makes an empty circuit, with room for a typical check.
    pub(crate) fn new() -> Self {
        Self { gates: Vec::with_capacity(64), wires: Vec::with_capacity(64), decided: Vec::new() }
    }

    /// Adds a gate, which accepts inputs until it is closed.
    pub(crate) fn add(&mut self, operator: Operator) -> GateId {
        self.gates.push(Gate { operator, value: None, pending: 1, outputs: None });
        GateId(self.gates.len() - 1)
    }

    /// Adds a gate that is true.
    pub(crate) fn add_true(&mut self) -> GateId {
        let gate = self.add(Operator::All);
        self.close(gate);
        gate
    }

    /// Makes `from` an input of `to`.
    pub(crate) fn connect(&mut self, from: GateId, to: GateId) -> WireId {
        let wire = WireId(self.wires.len());
        let next = self.gates.get_mut(from.0).and_then(|gate| gate.outputs.replace(wire));
        self.wires.push(Wire { from, to, next, is_support: false });
        if let Some(gate) = self.gates.get_mut(to.0) {
            gate.pending += 1;
        }
        if let Some(value) = self.value(from) {
            self.carry(wire, value);
            self.propagate();
        }
        wire
    }

    /// Declares that an `Any` or `All` gate gets no further input.
    pub(crate) fn close(&mut self, gate: GateId) {
        self.count_down(gate);
        self.propagate();
    }

    pub(crate) fn value(&self, gate: GateId) -> Option<bool> {
        self.gates.get(gate.0)?.value
    }

    /// The number of gates and wires.
    pub(crate) fn size(&self) -> usize {
        self.gates.len() + self.wires.len()
    }

    /// Sets the gates to false that could only become true through each other, and returns whether there were any.
    /// Every `Any` and `All` gate must be closed. The new values may expose further such gates.
    pub(crate) fn break_cycles(&mut self) -> bool {
        // How many more inputs of each gate must be possibly true for the gate to be so.
        let needed = |gate: &Gate| match gate.operator {
            _ if gate.value.is_some() => 0,
            Operator::Any => 1,
            Operator::All => gate.pending,
            Operator::Not | Operator::Unknown => 0,
        };
        let mut missing: Vec<usize> = self.gates.iter().map(needed).collect();
        let is_seed =
            |(index, gate): (usize, &Gate)| (gate.value.is_none() && needed(gate) == 0).then_some(GateId(index));
        let mut possible: Vec<GateId> = self.gates.iter().enumerate().filter_map(is_seed).collect();
        while let Some(gate) = possible.pop() {
            for to in self.outputs(gate) {
                if let Some(count) = missing.get_mut(to.0).filter(|count| **count > 0) {
                    *count -= 1;
                    possible.extend((*count == 0).then_some(to));
                }
            }
        }
        for (index, _) in missing.iter().enumerate().filter(|(_, count)| **count > 0) {
            self.decide(GateId(index), false);
        }
        let has_changed = !self.decided.is_empty();
        self.propagate();
        has_changed
    }

    /// Returns the first of `starts` from which a path leads to `end` through gates that all have `value`.
    pub(crate) fn first_to_reach(
        &self,
        starts: impl IntoIterator<Item = GateId>,
        end: GateId,
        value: Option<bool>,
    ) -> Option<GateId> {
        let mut seen = vec![false; self.gates.len()];
        starts.into_iter().find(|start| {
            let mut stack = vec![*start];
            while let Some(gate) = stack.pop() {
                if gate == end {
                    return true;
                }
                if seen.get_mut(gate.0).is_some_and(|seen| !std::mem::replace(seen, true)) {
                    stack.extend(self.outputs(gate).filter(|to| self.value(*to) == value));
                }
            }
            false
        })
    }

    /// Returns the wires that made `gate` true, depth first.
    pub(crate) fn support(&self, gate: GateId) -> Vec<WireId> {
        let mut inputs = vec![Vec::new(); self.gates.len()];
        for (index, wire) in self.wires.iter().enumerate().rev().filter(|(_, wire)| wire.is_support) {
            if let Some(inputs) = inputs.get_mut(wire.to.0) {
                inputs.push((WireId(index), wire.from));
            }
        }
        let mut take_inputs = |gate: GateId| inputs.get_mut(gate.0).map(std::mem::take).unwrap_or_default();
        let mut stack = take_inputs(gate);
        let mut support = Vec::new();
        while let Some((wire, from)) = stack.pop() {
            support.push(wire);
            stack.extend(take_inputs(from));
        }
        support
    }

    fn outputs(&self, gate: GateId) -> impl Iterator<Item = GateId> {
        let wire = |id: Option<WireId>| self.wires.get(id?.0);
        let first = self.gates.get(gate.0).and_then(|gate| wire(gate.outputs));
        std::iter::successors(first, move |previous| wire(previous.next)).map(|wire| wire.to)
    }

    fn propagate(&mut self) {
        while let Some((gate, value)) = self.decided.pop() {
            let mut next = self.gates.get(gate.0).and_then(|gate| gate.outputs);
            while let Some(wire) = next {
                self.carry(wire, value);
                next = self.wires.get(wire.0).and_then(|wire| wire.next);
            }
        }
    }

    fn carry(&mut self, wire: WireId, value: bool) {
        let Some(wire) = self.wires.get_mut(wire.0) else { return };
        let to = wire.to;
        let Some(gate) = self.gates.get(to.0).filter(|gate| gate.value.is_none()) else { return };
        wire.is_support = value;
        match (gate.operator, value) {
            (Operator::Any, true) | (Operator::All, false) => self.decide(to, value),
            (Operator::Not, _) => self.decide(to, !value),
            _ => self.count_down(to),
        }
    }

    fn count_down(&mut self, id: GateId) {
        let Some(gate) = self.gates.get_mut(id.0) else { return };
        gate.pending = gate.pending.saturating_sub(1);
        if gate.pending == 0 {
            let value = gate.operator == Operator::All;
            self.decide(id, value);
        }
    }

    fn decide(&mut self, id: GateId, value: bool) {
        if let Some(gate) = self.gates.get_mut(id.0).filter(|gate| gate.value.is_none()) {
            gate.value = Some(value);
            self.decided.push((id, value));
        }
    }
}
