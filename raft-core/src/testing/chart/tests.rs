use super::*;
use crate::testing::world::{Plan, World};

#[test]
fn chart_of_long_run_shows_final_state() {
    for seed in [20_284, 7, 8, 9] {
        let plan = Plan::draw(seed);
        let mut world = World::new(seed, plan.clone()).expect("the cluster starts");
        world.recording = Some(Recording::default());
        world.run().expect("the seed passes");
        let recording = world.recording.unwrap();
        let page = draw("", &plan.setup, &recording, None);
        assert!(recording.steps.len() > 10 * MAX_ROWS, "seed {seed} is a short run");
        assert_eq!(page.matches("<tr>").count(), MAX_ROWS + 1);
        for (_, state) in states(&world.cluster) {
            assert!(page.contains(&escape(&state)), "seed {seed}: {state}");
        }
    }
}
