"""What `script/test` without arguments leaves to `--all`, beyond the tests marked `slow`.

These still run when their path is given, as in the guest and the matrix. Their files are not even imported, so the
quick run needs none of their packages. A pattern is that of a shell, for a file below tests/ or for `FILE::TEST`.
"""

from fnmatch import fnmatchcase

# Only `script/bootstrap --dev` installs what these need.
_WITH_OTHER_PROGRAMS = (
    "cri/*",
    "interop/*",
    "kubernetes/*",
    "matrix/*",
    "dns/test_stub_resolvers.py",
    "linux/bpf/test_object.py::test_committed_object_*",
    "test_chart*",
    "test_docs_site.py",
    "test_image.py",
    "test_kubectl_weave_objects.py",
    "weave_py/bridge/test_inet6.py::test_the_learnt_default_route_*",
    "weave_py/cli/test_completion.py::test_fish_*",
    "weave_py/cli/test_completion.py::test_manual_page_renders_*",
    "weave_py/cli/test_completion.py::test_zsh_*",
    "weave_py/clusters/test_problems.py",
    "weave_py/cni/test_anti_spoofing.py",
    "weave_py/cni/test_chain.py",
    "weave_py/daemon/test_services.py::test_promtool_*",
    "weave_py/docker/test_engine.py",
    "weave_py/kube/test_hand_back.py",
    "weave_py/kube/test_kubectl.py",
    "weave_py/monitor/test_monitoring.py",
    "weave_py/monitor/test_operator_objects.py",
    "weave_py/monitor/test_web_ui.py",
    "weave_py/npc/flows/test_service_map.py",
)
# Each takes seconds of CPU time, for code that quicker tests run too.
_COSTLY = (
    "e2e/*",
    "fastdp/test_connections.py",
    "mesh/overlay/test_tcp_fallback.py::test_dormant_link_with_an_alternative_*",
    "mesh/test_faults.py",
    "mesh/test_limits.py::test_messages_with_forged_names_*",
    "mesh/test_replication.py::test_state_converges_after_loss_*",
    "mesh/test_replication.py::test_update_that_all_have_missed_*",
    "mesh/test_router.py::test_attempts_at_many_*",
    "mesh/test_scale.py",
    "mesh/topology/test_deltas.py::test_deltas_save_*",
    "test_docs_commands.py",
    "test_docs_routing.py",
    "test_kubectl_weave.py",
    "test_sandbox.py",
    "test_scripts.py::test_piped_demonstration_*",
    "weave_py/bridge/firewall/test_forward_chain.py",
    "weave_py/bridge/test_exposure.py",
    "weave_py/cli/test_addresses.py",
    "weave_py/cli/test_host_settings.py",
    "weave_py/cli/test_launch.py",
    "weave_py/cli/test_lease_invariant.py",
    "weave_py/cli/test_netavark.py",
    "weave_py/cli/test_session.py",
    "weave_py/clusters/test_members.py::test_concurrent_joins_*",
    "weave_py/clusters/test_removal.py",
    "weave_py/cni/test_annotations.py",
    "weave_py/cni/test_dual_stack.py",
    "weave_py/cni/test_reuse.py",
    "weave_py/config/test_host_config.py::test_mutated_file_*",
    "weave_py/ipam/test_limits.py",
    "weave_py/ipam/test_reclaim.py::test_random_simulation_*",
    "weave_py/kube/test_reflector.py::test_arbitrary_responses_*",
    "weave_py/monitor/test_mesh.py",
    "weave_py/npc/flows/test_cluster.py",
    "weave_py/npc/names/test_daemon.py",
    "weave_py/npc/test_cases_kernel.py",
    "weave_py/npc/test_churn.py",
    "weave_py/npc/test_cluster_policy_daemon.py",
    "weave_py/npc/test_cni.py",
    "weave_py/npc/test_daemon.py",
    "weave_py/npc/test_explain.py::test_explanations_of_random_*",
    "weave_py/npc/test_faults.py",
    "weave_py/npc/test_frames.py",
    "weave_py/npc/test_random*",
    "weave_py/npc/test_starts.py",
    "weave_py/programs/test_imports.py",
    "weave_py/programs/test_unit_command.py",
    "weave_py/store/test_crash.py",
)
LEFT_OUT = _WITH_OTHER_PROGRAMS + _COSTLY
# Real routers: a mesh, its failover, a password, and the kernel's data path.
KEPT = (
    "e2e/test_mesh.py",
    "e2e/test_mesh.py::test_chain_*",
    "e2e/test_mesh.py::test_killed_*",
    "e2e/test_mesh.py::test_demo_*",
    "e2e/test_failover.py*",
    "e2e/test_password.py*",
    "e2e/test_flow_cache.py*",
)


def is_left_out(name: str) -> bool:
    return any(fnmatchcase(name, one) for one in LEFT_OUT) and not any(fnmatchcase(name, one) for one in KEPT)
