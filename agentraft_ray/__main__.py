"""The entry point of ``python -m agentraft_ray``, which runs the ``agentraft`` command."""

from agentraft_ray._cli.main import main

if __name__ == "__main__":
    main()
