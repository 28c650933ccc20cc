"""`highway completion`: shell completion of commands and options."""

import click
from click.shell_completion import get_completion_class

from highway.cli.console.terminal import print_data


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for SHELL.

    \b
    Run this in the shell, or add it to the shell's startup file:
      bash   eval "$(highway completion bash)"                     in ~/.bashrc
      zsh    eval "$(highway completion zsh)"                      in ~/.zshrc, after compinit
      fish   highway completion fish | source                      in ~/.config/fish/config.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None
    root = context.find_root()
    print_data(kind(root.command, {}, "highway", "_HIGHWAY_COMPLETE").source())
