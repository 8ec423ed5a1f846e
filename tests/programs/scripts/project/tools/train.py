from pkg.model import main

main()
