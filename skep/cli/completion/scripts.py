"""Shell completion scripts, which get their candidates from `skep __complete`."""

_BASH = r"""# Completion of skep for bash.

_skep() {
    local word=${COMP_WORDS[COMP_CWORD]} line
    COMPREPLY=()
    while IFS= read -r line; do
        line=${line%%$'\t'*}
        if [[ $line == :files ]]; then
            COMPREPLY=()
            compopt -o default 2>/dev/null
            return
        fi
        [[ $line == "${word#=}"* ]] && COMPREPLY+=("$line")
    done < <("${COMP_WORDS[0]}" __complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
    [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == *= ]] && compopt -o nospace 2>/dev/null
    return 0
}

complete -F _skep skep
"""

_ZSH = r"""#compdef skep
# Completion of skep for zsh.

_skep() {
    local -a found names
    found=("${(@f)$("${words[1]}" __complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)}")
    names=(${found%%$'\t'*})
    if [[ $names[1] == :files ]]; then
        _files
        return
    fi
    if [[ $words[CURRENT] == --*=* ]]; then
        compset -P '*='
        names=(${names#*=})
    fi
    if [[ $names[1] == *= ]]; then
        compadd -S '' -a names
    else
        compadd -a names
    fi
}

if [[ ${funcstack[1]} == _skep ]]; then
    _skep "$@"
else
    compdef _skep skep
fi
"""

_FISH = r"""# Completion of skep for fish.

function __skep_complete
    set -l words (commandline -opc) (commandline -ct)
    for line in ($words[1] __complete -- $words[2..] 2>/dev/null)
        if test "$line" = :files
            __fish_complete_path (commandline -ct)
        else
            echo $line
        end
    end
end

complete -c skep -f -a '(__skep_complete)'
"""

SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}
