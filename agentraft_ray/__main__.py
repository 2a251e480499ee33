"""``python -m agentraft_ray`` is the command ``agentraft``."""

from agentraft_ray._cli.main import main

if __name__ == "__main__":
    main()
